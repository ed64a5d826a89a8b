//! Rewrites TOML and serde error messages for operators, and suggests fixes for typos.

/// The names in 0.3.0's files that are errors, each with the name to suggest.
const RENAMED: [(&str, &str); 13] = [
    ("hooks", "ebpf"),
    ("slow_path", "kernel_fallback"),
    ("settled", "fast_path"),
    ("gather_us", "batch_delay_us"),
    ("max_ports", "max_pods"),
    ("services_at_connect", "socket_lb"),
    ("authority", "ca_public_key"),
    ("authority_key", "ca_key_file"),
    ("authority", "ca"),
    ("first-sight", "tofu"),
    ("closed", "deny"),
    ("open", "allow"),
    ("refused", "fail"),
];

/// Rewrites an error message of the `toml` crate as one line that suggests a fix.
pub(crate) fn explain(message: &str) -> String {
    unknown_key(message)
        .or_else(|| wrong_type(message))
        .unwrap_or_else(|| {
            format!("not valid TOML: {message}; correct it here or on the line before")
        })
        .replace('\n', "\\n")
}

/// Returns the entry of `known` with the smallest edit distance to `word`, if the distance is small
/// enough that `word` could be a typo of that entry. A [`RENAMED`] word matches its new name.
pub(crate) fn closest_match<'a>(
    word: &str,
    known: impl IntoIterator<Item = &'a str>,
) -> Option<&'a str> {
    let is_renamed = |candidate: &str| RENAMED.iter().any(|it| it.0 == word && it.1 == candidate);
    // Truncate the word: a long one is not a typo, and the distance costs the product of both
    // lengths.
    let word: String = word.chars().take(64).collect();
    let plain = |text: &str| text.to_ascii_lowercase().replace('-', "_");
    known
        .into_iter()
        .map(|candidate| {
            let distance = if is_renamed(candidate) {
                0
            } else {
                strsim::levenshtein(&plain(&word), &plain(candidate))
            };
            (distance, candidate)
        })
        .filter(|(distance, candidate)| *distance <= (candidate.chars().count() / 3).max(1))
        .min_by_key(|(distance, _)| *distance)
        .map(|(_, candidate)| candidate)
}

/// Returns a "; did you mean" suffix for an error message, which suggests the entry of `known` that
/// is most similar to `word`. Returns an empty string if no entry is similar enough.
pub(crate) fn did_you_mean<'a>(word: &str, known: impl IntoIterator<Item = &'a str>) -> String {
    closest_match(word, known)
        .map_or_else(String::new, |known| format!("; did you mean `{known}`?"))
}

/// Rewrites serde's "unknown field" error as a message that suggests the closest valid key, or else
/// lists all valid keys. Returns `None` if `message` is a different error.
fn unknown_key(message: &str) -> Option<String> {
    // Split from the right: the unknown key may contain the separator, but the known keys cannot.
    let (key, expected) = message
        .strip_prefix("unknown field `")?
        .rsplit_once("`, expected ")?;
    let known: Vec<&str> = expected.split('`').skip(1).step_by(2).collect();
    Some(match closest_match(key, known.iter().copied()) {
        Some(meant) => format!("unknown key `{key}`; did you mean `{meant}`?"),
        None => format!(
            "unknown key `{key}`; remove it, or use one of: {}",
            known.join(", ")
        ),
    })
}

/// Rewrites a serde type error, such as "invalid type: integer `1`, expected a string", in terms
/// that suit a TOML file. Returns `None` if `message` is a different error.
fn wrong_type(message: &str) -> Option<String> {
    let (found, wanted) = message
        .strip_prefix("invalid type: ")?
        .rsplit_once(", expected ")?;
    let found = match found {
        "map" => "a table or a date",
        "sequence" => "a list",
        other => other.trim_end_matches(" as i128"),
    };
    let wanted = match wanted {
        "a sequence" => {
            "a list in square brackets, or a table header in double brackets like [[pods]],"
        }
        "i64" => "a whole number below 2^63, without quotes,",
        "a string" => "a string in double quotes",
        other => other,
    };
    Some(format!("found {found} where {wanted} is needed; change it"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggests_only_close_matches() {
        let known = ["interface", "address", "xdp"];
        assert_eq!(closest_match("Interfaces", known), Some("interface"));
        assert_eq!(closest_match("adress", known), Some("address"));
        assert_eq!(closest_match("color", known), None);
        assert_eq!(closest_match(&"x".repeat(1_000_000), known), None);
    }

    #[test]
    fn survives_keys_that_look_like_messages() {
        let message = "unknown field `a`, expected `b\n`, expected `node`";
        assert_eq!(
            explain(message),
            "unknown key `a`, expected `b\\n`; remove it, or use one of: node"
        );
    }
}
