//! `viaduct check --migrate`: predicts how Viaduct would treat the objects of a cluster.
//!
//! `agent` and `ingress` run the code of the agent and of the proxy on the objects, and report
//! their problems. The other checks cover the objects of other projects, which neither process
//! reads. Nothing here changes the cluster or the host.
#![forbid(unsafe_code)]

mod agent;
mod bgp;
mod cilium;
mod config_maps;
mod corefile;
mod dns;
mod foreign;
mod ingress;
mod nginx;
mod pools;
mod values;
mod verdicts;

use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, ensure};
use viaduct_api::finding::Finding;
use viaduct_api::migrate::MigrationReport;
use viaduct_config::{Config, KubernetesConfig};
use viaduct_daemon::preflight::default_kubeconfig;
use viaduct_daemon::process::runtime;
use viaduct_kubernetes::{ApiServerConfig, Inventory, inventory_of_cluster, inventory_of_path};

use self::verdicts::Verdicts;

/// The name of Viaduct's IngressClass and GatewayClass.
const CLASS: &str = "viaduct";

/// The inputs of [`check`].
#[derive(Debug)]
pub struct MigrationOptions {
    /// The manifest file or directory to read instead of a cluster.
    pub path: Option<PathBuf>,
    /// The kubeconfig, if it is not the configuration's or kubectl's.
    pub kubeconfig: Option<PathBuf>,
    /// The planned configuration. Without one, every feature counts as turned on.
    pub config: Option<Config>,
    /// Whether to assume ingress-nginx's behaviour and translated settings for `[ingress]`.
    pub assumes_nginx: bool,
    /// The path of the `viaduct-ingress` binary.
    pub proxy: PathBuf,
}

/// Reads the objects, and returns a verdict on each one that concerns the network.
///
/// # Errors
/// Fails if the source cannot be read or has no objects, or if the proxy cannot be executed.
pub fn check(options: &MigrationOptions) -> anyhow::Result<MigrationReport> {
    let inventory = read(options)?;
    ensure!(
        !inventory.objects.is_empty() || !inventory.unread.is_empty(),
        "{} has no Kubernetes objects",
        inventory.source
    );
    let mut verdicts = Verdicts::new(inventory);
    let defaults = all_features("").map_err(anyhow::Error::msg)?;
    let mut config = options.config.as_ref().unwrap_or(&defaults).clone();
    // With `manifests`, the allocator would store leases. This host's subnets are not the nodes'.
    config.kubernetes = defaults.kubernetes;
    config.underlay.interface.clear();
    let replaces_metallb = options.config.is_none() || config.load_balancer.is_some();
    if options.config.is_none() {
        verdicts.note("no --config: assuming Services, policies, DNS and the ingress are on");
    }
    if replaces_metallb {
        pools::check(&mut verdicts, &mut config);
    }
    foreign::check(&mut verdicts, replaces_metallb);
    bgp::check(&mut verdicts, &config, replaces_metallb);
    config_maps::check(&mut verdicts, &config, replaces_metallb);
    if let Some(planned) = &config.dns {
        dns::check(&mut verdicts, planned);
    }
    if let Some(planned) = &mut config.ingress {
        nginx::check(&mut verdicts, planned, options.assumes_nginx).map_err(anyhow::Error::msg)?;
    }
    agent::check(&mut verdicts, config.clone())?;
    let grants = ingress::check(&mut verdicts, config.ingress.as_ref(), &options.proxy)?;
    if let Some(planned) = &config.ingress {
        ingress::suggest(&mut verdicts, grants, planned);
    }
    Ok(verdicts.into_report())
}

/// Returns a warning for each grant that the Ingresses of Viaduct's own classes lack.
///
/// # Errors
/// Fails if the Ingresses cannot be read, or if the proxy cannot be executed.
pub fn missing_grants(options: &MigrationOptions) -> anyhow::Result<Vec<Finding>> {
    let Some(config) = options.config.as_ref().and_then(|it| it.ingress.as_ref()) else {
        return Ok(Vec::new());
    };
    let mut inventory = read(options)?;
    let unread = inventory
        .unread
        .iter()
        .find(|it| it.starts_with("ingresses "));
    ensure!(
        unread.is_none(),
        "cannot list {}",
        unread.map_or("", |it| it)
    );
    ingress::keep_own_ingresses(&mut inventory);
    if !inventory
        .objects
        .iter()
        .any(|it| it.reference.kind == "Ingress")
    {
        return Ok(Vec::new());
    }
    let grants = ingress::check(&mut Verdicts::new(inventory), Some(config), &options.proxy)?;
    let hosts = grants.shared_hosts.iter().map(|(host, namespaces)| {
        format!(
            "Ingresses are refused because namespaces compete for a host. If they should share \
             it, add {host:?} = {:?} to `shared_hosts` in [ingress] (chart value \
             ingress.sharedHosts)",
            Vec::from_iter(namespaces)
        )
    });
    let services = grants.auth_services.iter().map(|it| {
        format!(
            "an auth-url is refused because it leaves its namespace. If all Ingresses may use \
             its target, add {it:?} to `auth_services` in [ingress] (chart value \
             ingress.authServices)"
        )
    });
    Ok(hosts.chain(services).map(Finding::warning).collect())
}

fn read(options: &MigrationOptions) -> anyhow::Result<Inventory> {
    let of_path = |path: &Path| {
        inventory_of_path(path).with_context(|| format!("cannot read {}", path.display()))
    };
    let configured = options.config.as_ref();
    let configured = configured.filter(|_| options.kubeconfig.is_none());
    let source = configured.and_then(|it| it.kubernetes.as_ref());
    let (urls, kubeconfig) = match (&options.path, source) {
        (Some(path), _) | (None, Some(KubernetesConfig::Manifests(path))) => return of_path(path),
        (
            None,
            Some(KubernetesConfig::Servers {
                urls, kubeconfig, ..
            }),
        ) => (urls.clone(), kubeconfig.clone()),
        (None, None) => (Vec::new(), options.kubeconfig.clone()),
    };
    let servers = ApiServerConfig {
        urls,
        kubeconfig: kubeconfig.or_else(default_kubeconfig),
    };
    let is_wanted = |group: &str, kind: &str| {
        foreign::is_configuration(group, kind) || nginx::is_wanted(group, kind)
    };
    let listed = runtime()?.block_on(inventory_of_cluster(&servers, is_wanted));
    listed.map_err(|why| anyhow!("cannot read the cluster: {why}"))
}

/// Returns a configuration with Services, policies, DNS, the ingress and the tables in `more`. Its
/// pod CIDR is a placeholder that overlaps no pool.
fn all_features(more: &str) -> Result<Config, String> {
    let [dns, ingress] =
        ["[dns]", "[ingress]"].map(|it| if more.starts_with(it) { "" } else { it });
    let text = format!(
        "[node]\nname = 'check'\n[underlay]\ninterface = 'lo'\n\
         [kubernetes]\nservices = true\npolicies = true\ncilium_policies = true\n\
         host_policies = true\negress_gateways = true\n{dns}\n{ingress}\n\
         [[networks]]\nname = 'default'\nvni = 1\ncluster_prefixes = ['fd76:6961:6475::/48']\n{more}"
    );
    Config::parse(&text, "the assumed configuration").map_err(|errors| {
        // The line numbers are those of a text that the user does not have.
        let messages = errors.iter();
        let messages = messages.filter_map(|it| it.message.split(" of line ").next());
        messages.collect::<Vec<_>>().join("; ")
    })
}
