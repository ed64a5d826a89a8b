//! What API servers say of a cluster. What was said last stays while no server answers.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::future::pending;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kube::{Api, Client, Resource};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until};
use viaduct_fib::changes;

use crate::balanced;
use crate::cluster::{Cluster, Node};
use crate::contact::Contact;
use crate::events::Events;
use crate::gateways::{
    BackendTlsPolicyObject, GatewayClassObject, GatewayObject, GrantObject, GrpcRouteObject,
    HttpRouteObject, ListenerSetObject, TcpRouteObject, TlsRouteObject, UdpRouteObject,
};
use crate::health::Health;
use crate::hosts;
use crate::kind;
use crate::objects::{Kept, NamespaceObject, NodeObject, PodObject};
use crate::own::{Own, tell};
use crate::policies::{ClusterPolicyObject, PolicyObject};
use crate::saved::{Saved, now};
use crate::servers::Servers;
use crate::services::{ServiceObject, SliceObject};
use crate::watch::State;
use crate::web::{ClassObject, ConfigMapObject, IngressObject, SecretObject};
use crate::writing;

/// How long changes are gathered: a single one is told at once, and of many all that come in this time together.
const GATHER: Duration = Duration::from_millis(20);
/// What belongs to one change comes within this time.
const TOGETHER: Duration = Duration::from_millis(3);
/// How often what is known is written down, at most and, while servers answer, at least.
const SAVE: [Duration; 2] = [Duration::from_secs(5), Duration::from_secs(300)];
/// The Secrets that have certificates.
const CERTIFICATES: &str = "type=kubernetes.io/tls";
/// How long to wait until it is tried again who may call.
const RETRY: Duration = Duration::from_secs(5);

/// What servers have said so far.
#[derive(Default)]
pub(crate) struct Known {
    cluster: RefCell<Cluster>,
    /// The kinds that have not been listed yet.
    awaited: RefCell<BTreeSet<&'static str>>,
    news: Notify,
}

impl Known {
    /// What a look at the cluster comes to.
    pub(crate) fn with<T>(&self, look: impl FnOnce(&Cluster) -> T) -> T {
        look(&self.cluster.borrow())
    }

    pub(crate) fn node(&self, name: &str) -> Option<Arc<Node>> {
        self.cluster.borrow().nodes.get(name).cloned()
    }

    /// All objects of a kind are these.
    pub(crate) fn replace<K: Kept + Resource<DynamicType = ()>>(&self, mut new: Cluster) {
        let mut cluster = self.cluster.borrow_mut();
        let all = K::all(&mut cluster);
        // What is the same stays shared with those who have it.
        let before = all.clone();
        let mut changed = false;
        for (name, _, new) in changes(&before, K::all(&mut new)) {
            changed = true;
            match new {
                Some(new) => all.insert(name.clone(), Arc::clone(new)),
                None => all.remove(name),
            };
        }
        let first = self.awaited.borrow_mut().remove(&*K::kind(&()));
        if first || changed {
            self.news.notify_one();
        }
    }

    /// Of a kind that this node may not see, what is known has to do.
    pub(crate) fn await_no_more<K: Resource<DynamicType = ()>>(&self) {
        if self.awaited.borrow_mut().remove(&*K::kind(&())) {
            self.news.notify_one();
        }
    }

    /// Whether an object is what it is known as.
    pub(crate) fn has<K: Kept>(&self, object: K) -> bool {
        let mut cluster = self.cluster.borrow_mut();
        let known = (object.name()).and_then(|name| K::all(&mut cluster).get(&name).cloned());
        known.is_some_and(|known| *known == object.pruned())
    }

    /// There is this object, or what it was is changed. Only who follows its kind may say so: from others it may come after
    /// the word that it is gone.
    pub(crate) fn add(&self, object: impl Kept) {
        if object.add(&mut self.cluster.borrow_mut()) {
            self.news.notify_one();
        }
    }

    /// There is no such object any more.
    pub(crate) fn remove<K: Kept>(&self, object: &K) {
        let mut cluster = self.cluster.borrow_mut();
        let name = object.name();
        if name.is_some_and(|name| K::all(&mut cluster).remove(&name).is_some()) {
            self.news.notify_one();
        }
    }
}

/// Follows a cluster's objects until nobody listens, as [`watch`](crate::watch()) does on a thread of its own; with
/// `services` also what services need, with `policies` all pods and their network policies, with `web` Ingresses. `contact` counts how the servers answer. What the servers say is written down in `file`, if there is one; `state` may have what they said last.
pub async fn follow(
    servers: Servers,
    (node, contact): (String, Arc<Contact>),
    [services, policies, web]: [bool; 3],
    file: Option<PathBuf>,
    own: watch::Receiver<Own>,
    state: watch::Sender<State>,
) {
    // Connections end with the address that they come from, and nobody would say so for a while.
    let wanted = [services, policies, web];
    let events = Events::default();
    let asked = (&servers, &events, &contact);
    while Box::pin(follow_from_here(
        asked,
        &node,
        wanted,
        file.as_deref(),
        &own,
        &state,
    ))
    .await
    {
        tracing::info!("the node has lost an address: asking the API servers anew");
    }
}

/// Waits until the node has not all the addresses any more that it had.
async fn moved(mut own: watch::Receiver<Own>) {
    let addresses = |own: &Own| {
        own.vtep
            .as_ref()
            .map_or(Vec::new(), |it| it.addresses.clone())
    };
    let mut had = addresses(&own.borrow_and_update());
    while own.changed().await.is_ok() {
        let has = addresses(&own.borrow_and_update());
        if had.iter().any(|it| !has.contains(it)) {
            return;
        }
        had = has;
    }
    pending::<()>().await;
}

/// Follows the objects until the node loses an address (true) or nobody listens (false).
async fn follow_from_here(
    (servers, events, contact): (&Servers, &Events, &Arc<Contact>),
    node: &str,
    [services, policies, web]: [bool; 3],
    file: Option<&Path>,
    own: &watch::Receiver<Own>,
    state: &watch::Sender<State>,
) -> bool {
    let health = Arc::new(Health::counted(contact));
    let turns = loop {
        let hosts = hosts::hosts(&state.borrow().cluster);
        match servers.turns(&hosts).await {
            Ok(turns) => break turns,
            Err(error) => {
                let problems = vec![error.to_string()];
                state.send_if_modified(|state| {
                    let changed = state.problems != problems;
                    state.problems = problems;
                    changed
                });
            }
        }
        tokio::select! {
            () = sleep(RETRY) => {}
            () = state.closed() => return false,
        }
    };
    let client = turns.client(Arc::clone(&health));
    let known = Known::default();
    known
        .cluster
        .replace(Cluster::clone(&state.borrow().cluster));
    let mine = format!("spec.nodeName={node}");
    let nodes = Api::<NodeObject>::all(client.clone());
    let (pods, namespaces) = (Api::all(client.clone()), Api::all(client.clone()));
    let pods_of = (!policies).then_some(&mine[..]);
    // A server that wants to be left alone with events is asked for all else.
    let of_events = turns.apart();
    let more = async {
        let (all, slices) = (Api::all(client.clone()), Api::all(client.clone()));
        let (all_policies, cluster_policies) = (Api::all(client.clone()), Api::all(client.clone()));
        tokio::select! {
            () = kind::follow::<ServiceObject>(all, None, &known, &health), if services => {}
            () = kind::follow::<SliceObject>(slices, None, &known, &health), if services => {}
            () = balanced::tell::<ServiceObject>(&client, &known, own.clone()), if services => {}
            () = kind::follow::<PolicyObject>(all_policies, None, &known, &health), if policies => {}
            () = kind::follow::<ClusterPolicyObject>(cluster_policies, None, &known, &health), if policies => {}
            () = pending() => {}
        }
    };
    let of_web = async {
        let (ingresses, classes) = (Api::all(client.clone()), Api::all(client.clone()));
        let (certificates, authorities) = (Api::all(client.clone()), Api::all(client.clone()));
        tokio::join!(
            kind::follow::<IngressObject>(ingresses, None, &known, &health),
            kind::follow::<ClassObject>(classes, None, &known, &health),
            kind::follow::<SecretObject>(certificates, Some(CERTIFICATES), &known, &health),
            kind::follow::<ConfigMapObject>(authorities, None, &known, &health),
            balanced::tell::<IngressObject>(&client, &known, own.clone()),
            follow_gateways(&client, &known, &health),
            writing::tell(&client, &known, own.clone()),
        )
    };
    let kinds = [
        ("Node", true),
        ("Pod", true),
        ("Namespace", true),
        ("Service", services),
        ("EndpointSlice", services),
        ("NetworkPolicy", policies),
        ("ClusterNetworkPolicy", policies),
        ("Ingress", web),
        ("IngressClass", web),
        ("Secret", web),
        ("ConfigMap", web),
        ("GatewayClass", web),
        ("Gateway", web),
        ("HTTPRoute", web),
        ("GRPCRoute", web),
        ("TLSRoute", web),
        ("TCPRoute", web),
        ("ListenerSet", web),
        ("UDPRoute", web),
        ("BackendTLSPolicy", web),
        ("ReferenceGrant", web),
    ];
    let followed = kinds.iter().filter(|(_, wanted)| *wanted);
    known
        .awaited
        .replace(followed.map(|(kind, _)| *kind).collect());
    tokio::select! {
        () = more => {}
        _ = of_web, if web => {}
        () = moved(own.clone()) => return true,
        () = events.tell(&of_events, node, own.clone()) => {}
        () = hosts::learn(servers, [&turns, &of_events], &known, services) => {}
        () = tell(&nodes, node, &known, own.clone()) => {}
        () = kind::follow(nodes.clone(), None, &known, &health) => {}
        () = kind::follow::<PodObject>(pods, pods_of, &known, &health) => {}
        () = kind::follow::<NamespaceObject>(namespaces, None, &known, &health) => {}
        () = publish(&known, &health, file, state) => {}
        () = state.closed() => {}
    }
    false
}

/// Follows the Gateway API, where the cluster has it.
async fn follow_gateways(client: &Client, known: &Known, health: &Health) {
    let all = || client.clone();
    tokio::join!(
        kind::follow::<GatewayClassObject>(Api::all(all()), None, known, health),
        kind::follow::<GatewayObject>(Api::all(all()), None, known, health),
        kind::follow::<HttpRouteObject>(Api::all(all()), None, known, health),
        kind::follow::<GrpcRouteObject>(Api::all(all()), None, known, health),
        kind::follow::<TlsRouteObject>(Api::all(all()), None, known, health),
        kind::follow::<TcpRouteObject>(Api::all(all()), None, known, health),
        kind::follow::<ListenerSetObject>(Api::all(all()), None, known, health),
        kind::follow::<UdpRouteObject>(Api::all(all()), None, known, health),
        kind::follow::<BackendTlsPolicyObject>(Api::all(all()), None, known, health),
        kind::follow::<GrantObject>(Api::all(all()), None, known, health),
    );
}

/// Tells what is known, and writes it down.
async fn publish(
    known: &Known,
    health: &Health,
    file: Option<&Path>,
    state: &watch::Sender<State>,
) {
    let [soon, late] = SAVE;
    let mut save_at = Instant::now() + soon;
    let mut saved = file.map(Saved::new);
    let mut tell_at = Instant::now();
    loop {
        tokio::select! {
            () = known.news.notified() => save_at = save_at.min(Instant::now() + soon),
            () = health.news.notified() => {}
            () = sleep_until(save_at) => {}
        }
        sleep_until(tell_at.max(Instant::now() + TOGETHER)).await;
        tell_at = Instant::now() + GATHER;
        let problems = health.problems();
        let answers = health.answers();
        state.send_if_modified(|state| {
            let cluster = known.cluster.borrow();
            let silent_since = (!answers).then(|| state.silent_since.unwrap_or_else(now));
            let same = *state.cluster == *cluster;
            let whole = state.known || known.awaited.borrow().is_empty();
            let changed = !same
                || whole != state.known
                || state.problems != problems
                || state.silent_since != silent_since;
            state.known = whole;
            if !same {
                state.cluster = Arc::new(cluster.clone());
            }
            state.problems = problems;
            state.silent_since = silent_since;
            changed
        });
        if Instant::now() >= save_at && !known.awaited.borrow().is_empty() {
            // A node that starts with this would take it for everything, and have pods without their policies.
            save_at = Instant::now() + soon;
        } else if Instant::now() >= save_at {
            if let Some(saved) = saved.as_mut().filter(|_| answers)
                && let Err(error) = saved.write(&known.cluster.borrow())
            {
                tracing::warn!("cannot write down what the cluster says: {error}");
            }
            save_at = Instant::now() + late;
        }
    }
}
