//! The parts of an explanation that depend on encryption.

use super::context::EvaluatedCase;

impl EvaluatedCase<'_> {
    /// Returns whether encryption is required, and why the destination's node has no key if it has
    /// none. Returns `None` if encryption is off, or if the packet does not go to another node.
    fn destination_key(&self) -> Option<(bool, Option<&str>)> {
        let status = self.case.inputs.view.encryption.as_ref()?;
        let route = self.to?.route()?;
        let node = status.node_at(route.vtep.parse().ok()?);
        let no_key = node.map_or(Some("it was just discovered"), |it| it.no_key.as_deref());
        Some((status.summary.required, no_key))
    }

    /// Returns the reason why the packet is dropped for lack of a key, if it is.
    pub(super) fn encryption_failure(&self) -> Option<String> {
        let (true, Some(why)) = self.destination_key()? else {
            return None;
        };
        Some(format!(
            "encryption is required, and the node has no WireGuard key: {why}"
        ))
    }

    /// Returns the end of the next hop's description.
    pub(super) fn encryption_remark(&self) -> String {
        match self.destination_key() {
            None => String::new(),
            Some((_, None)) => "; encrypted with WireGuard".to_owned(),
            Some((_, Some(why))) => format!("; not encrypted, because the node has no key: {why}"),
        }
    }
}
