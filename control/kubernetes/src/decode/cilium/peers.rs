//! The peers of Cilium's rules.

use viaduct_model::cilium::{CiliumPeer, CiliumRule, ObjectMatch, Reference};
use viaduct_model::{INGRESS_SERVICE, NAMESPACE_NAME_LABEL, RulePeer, Selector};

use super::field::{Field, Parsed};
use super::selectors::{EndpointSelector, object_selector};
use crate::decode::domain_pattern;

/// The peers of one rule.
#[derive(Default)]
pub(super) struct Peers {
    pub(super) is_any: bool,
    pub(super) denies: bool,
    listed: Vec<CiliumPeer>,
    references: Vec<Reference>,
}

impl Peers {
    /// Adds an item of a list of peers. `kind` is the list's name without `from` or `to`.
    pub(super) fn add(&mut self, kind: &str, item: &Field<'_>, is_namespaced: bool) -> Parsed<()> {
        match kind {
            "Endpoints" => self.add_endpoints(item, is_namespaced)?,
            "Entities" => self.add_entity(item.text()?, item)?,
            "Nodes" => self
                .listed
                .push(CiliumPeer::RemoteNodes(object_selector(item)?)),
            "CIDR" => self.listed.push(CiliumPeer::cidr(item.cidr()?, &[])),
            "CIDRSet" => self.add_cidr_set(item)?,
            "Services" => self.references.push(services(item)?),
            "FQDNs" => self
                .listed
                .push(CiliumPeer::External(RulePeer::Domains(domains(item)?))),
            _ => return Err(item.unsupported("Viaduct cannot look up a cloud provider's groups")),
        }
        Ok(())
    }

    fn add_pods(&mut self, namespaces: Option<Selector>, pods: Selector) {
        self.listed
            .push(CiliumPeer::Standard(RulePeer::Pods { namespaces, pods }));
    }

    fn add_endpoints(&mut self, item: &Field<'_>, is_namespaced: bool) -> Parsed<()> {
        let it = EndpointSelector::read(item, false, !self.denies)?;
        it.untested.map_or(Ok(()), Err)?;
        let has_namespace = !it.namespaces.0.is_empty();
        // Cilium limits a selector to pods by adding a term on the namespace, except in these cases.
        let mut terms = it.namespaces.0.iter();
        let is_unscoped = self.denies
            && (!it.excluded.is_empty()
                || terms.any(|it| is_namespaced || it.key == NAMESPACE_NAME_LABEL));
        if is_unscoped && !it.needs_label {
            for entity in ["host", "remote-node", "world"] {
                if !it.excluded.iter().any(|it| it == entity) {
                    self.add_entity(entity, item)?;
                }
            }
        }
        match it.entity {
            Some(_) if has_namespace || !it.pods.0.is_empty() => {
                return Err(item.unsupported("it combines a reserved label with others"));
            }
            Some(entity) => self.add_entity(&entity, item)?,
            None => self.add_pods(
                (has_namespace || is_unscoped || !is_namespaced).then_some(it.namespaces),
                it.pods,
            ),
        }
        Ok(())
    }

    fn add_entity(&mut self, name: &str, item: &Field<'_>) -> Parsed<()> {
        let [ipv4, ipv6] = CiliumPeer::world();
        let remote_nodes = CiliumPeer::RemoteNodes(Selector::default());
        match name {
            "all" => self.is_any = true,
            "world" => self.listed.extend([ipv4, ipv6]),
            "world-ipv4" => self.listed.push(ipv4),
            "world-ipv6" => self.listed.push(ipv6),
            "host" => self.listed.push(CiliumPeer::Host),
            "remote-node" => self.listed.push(remote_nodes),
            "kube-apiserver" => self.references.push(Reference::ApiServers),
            "ingress" => self.references.push(named_service(INGRESS_SERVICE)),
            "cluster" | "cluster-mesh" => {
                self.add_pods(Some(Selector::default()), Selector::default());
                self.listed.extend([CiliumPeer::Host, remote_nodes]);
                self.references.push(Reference::ApiServers);
            }
            // Viaduct has no such endpoints.
            "health" | "init" | "unmanaged" | "none" => {}
            _ => return Err(item.expected("an entity such as world, cluster or host")),
        }
        Ok(())
    }

    fn add_cidr_set(&mut self, item: &Field<'_>) -> Parsed<()> {
        let [cidr, name, labels, except] =
            item.fields(["cidr", "cidrGroupRef", "cidrGroupSelector", "except"])?;
        let except = except.list(Field::cidr)?;
        let groups = match [&cidr, &name, &labels].map(Field::has_content) {
            [true, false, false] => {
                self.listed.push(CiliumPeer::cidr(cidr.cidr()?, &except));
                return Ok(());
            }
            [false, true, false] => object_name(&name)?,
            [false, false, true] => ObjectMatch::Labels(object_selector(&labels)?),
            _ => return Err(item.expected("one of cidr, cidrGroupRef and cidrGroupSelector")),
        };
        self.references.push(Reference::CidrGroups(groups, except));
        Ok(())
    }

    pub(super) fn store_in(self, rule: &mut CiliumRule) {
        if !self.is_any {
            (rule.peers, rule.references) = (Some(self.listed), self.references);
        }
    }
}

fn named_service([namespace, name]: [&str; 2]) -> Reference {
    Reference::Services(
        Some(namespace.to_owned()),
        ObjectMatch::Name(name.to_owned()),
    )
}

fn object_name(field: &Field<'_>) -> Parsed<ObjectMatch> {
    match field.text()? {
        name if (1..=253).contains(&name.len()) && name.bytes().all(|it| it.is_ascii_graphic()) => {
            Ok(ObjectMatch::Name(name.to_owned()))
        }
        _ => Err(field.expected("an object's name")),
    }
}

fn services(item: &Field<'_>) -> Parsed<Reference> {
    let [by_name, by_labels] = item.fields(["k8sService", "k8sServiceSelector"])?;
    let (which, namespace) = if by_labels.is_set() {
        let [selector, namespace] = by_labels.fields(["selector", "namespace"])?;
        (ObjectMatch::Labels(object_selector(&selector)?), namespace)
    } else {
        let [name, namespace] = by_name.fields(["serviceName", "namespace"])?;
        (object_name(&name)?, namespace)
    };
    let namespace = Some(namespace.text()?).filter(|it| !it.is_empty());
    Ok(Reference::Services(namespace.map(str::to_owned), which))
}

/// Returns the patterns of an item of `toFQDNs` or `rules.dns`.
pub(super) fn domains(item: &Field<'_>) -> Parsed<Vec<String>> {
    let [name, pattern] = item.fields(["matchName", "matchPattern"])?;
    let mut all = Vec::new();
    if pattern.has_content() {
        let parsed = domain_pattern::from_match_pattern(pattern.text()?);
        all.push(parsed.ok_or_else(|| pattern.expected("a pattern such as *.example.com"))?);
    }
    if name.has_content() || all.is_empty() {
        let parsed = domain_pattern::from_name(name.text()?);
        all.push(parsed.ok_or_else(|| name.expected("a domain name without wildcards"))?);
    }
    Ok(all)
}
