//! Converts the domain names in policies to the patterns of [`viaduct_ir::DomainSet`].

/// Converts an item of ClusterNetworkPolicy's `domainNames`, in which a leading `*.` stands for one
/// or more labels.
pub(super) fn from_domain_name(text: &str) -> Option<String> {
    match text.strip_prefix("*.") {
        Some(suffix) => Some(format!("**.{}", from_name(suffix)?)),
        None => from_name(text),
    }
}

/// Converts Cilium's `matchPattern`. Several `*` count as one, except as the whole first label.
pub(super) fn from_match_pattern(text: &str) -> Option<String> {
    let mut pattern = normalized(text)?;
    let is_recursive =
        pattern.starts_with("**") && pattern.trim_start_matches('*').starts_with('.');
    while pattern.contains("**") {
        pattern = pattern.replace("**", "*");
    }
    Some(if is_recursive {
        format!("*{pattern}")
    } else {
        pattern
    })
}

/// Converts a name without wildcards.
pub(super) fn from_name(text: &str) -> Option<String> {
    normalized(text).filter(|it| !it.contains('*'))
}

/// Returns `text` in lower case and without a final dot, or `None` if it can match no name.
fn normalized(text: &str) -> Option<String> {
    let text = text.strip_suffix('.').unwrap_or(text);
    let is_allowed = |it: u8| it.is_ascii_alphanumeric() || b"-_*".contains(&it);
    let is_label = |it: &str| (1..=63).contains(&it.len()) && it.bytes().all(is_allowed);
    (text.len() <= 253 && text.split('.').all(is_label)).then(|| text.to_ascii_lowercase())
}
