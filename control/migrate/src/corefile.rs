//! Parses CoreDNS's configuration file.

use std::mem;

use ipnet::Ipv4Net;

/// A server block.
pub(super) struct ServerBlock {
    /// The zones as written, such as `.:53`.
    pub(super) zones: Vec<String>,
    pub(super) plugins: Vec<Plugin>,
}

/// A directive of a server block.
pub(super) struct Plugin {
    /// The plugin's name, then its arguments.
    pub(super) words: Vec<String>,
    /// The words of each line between its braces.
    pub(super) options: Vec<Vec<String>>,
}

/// Returns the server blocks, and whether the braces are balanced.
pub(super) fn parse(text: &str) -> (Vec<ServerBlock>, bool) {
    let (mut blocks, mut depth, mut is_balanced) = (Vec::new(), 0_usize, true);
    for line in text.lines().map(words) {
        for part in line.split_inclusive(|it| it == "{" || it == "}") {
            let mut words = part.to_vec();
            let brace = words.pop_if(|it| it == "{" || it == "}");
            is_balanced &= words.is_empty() || add(&mut blocks, depth, words).is_some();
            match brace.as_deref() {
                Some("{") => depth += 1,
                Some(_) if depth == 0 => is_balanced = false,
                Some(_) => depth -= 1,
                None => {}
            }
        }
    }
    (blocks, is_balanced && depth == 0)
}

/// Adds a line that is inside `depth` braces. Returns `None` if the braces belong to nothing.
fn add(blocks: &mut Vec<ServerBlock>, depth: usize, words: Vec<String>) -> Option<()> {
    let plugin = |words| Plugin {
        words,
        options: Vec::new(),
    };
    let last_zone = blocks.last().and_then(|it| it.zones.last());
    match depth {
        0 if last_zone.is_some_and(|it| it.ends_with(',')) => {
            blocks.last_mut()?.zones.extend(words);
        }
        0 if words[0] == "import" => blocks.push(ServerBlock {
            zones: vec![".".to_owned()],
            plugins: vec![plugin(words)],
        }),
        0 => blocks.push(ServerBlock {
            zones: words,
            plugins: Vec::new(),
        }),
        1 => blocks.last_mut()?.plugins.push(plugin(words)),
        _ => blocks.last_mut()?.plugins.last_mut()?.options.push(words),
    }
    Some(())
}

/// Splits a line at the spaces outside quotes, and drops its comment.
pub(super) fn words(line: &str) -> Vec<String> {
    let (mut all, mut word, mut is_quoted) = (Vec::new(), String::new(), false);
    let mut characters = line.chars();
    while let Some(it) = characters.next() {
        match it {
            '"' => is_quoted = !is_quoted,
            '\\' if is_quoted => word.extend(characters.next()),
            '#' if !is_quoted => break,
            _ if it.is_whitespace() && !is_quoted => all.push(mem::take(&mut word)),
            _ => word.push(it),
        }
    }
    all.push(word);
    all.retain(|it| !it.is_empty());
    all
}

/// Returns a zone in lower case, without its scheme, port and final dot. The root zone is empty.
pub(super) fn zone(written: &str) -> String {
    let name = written.trim_start_matches("dns://").trim_end_matches(',');
    let port = name
        .rsplit_once(':')
        .filter(|it| it.1.parse::<u16>().is_ok());
    let name = port.map_or(name, |it| it.0);
    match name.parse::<Ipv4Net>() {
        Ok(net) if net.prefix_len() % 8 == 0 => {
            let octets = net
                .addr()
                .octets()
                .into_iter()
                .take((net.prefix_len() / 8).into());
            octets.fold("in-addr.arpa".to_owned(), |zone, it| format!("{it}.{zone}"))
        }
        _ => name.trim_end_matches('.').to_ascii_lowercase(),
    }
}

/// Returns whether `name` is `zone` or one of its subdomains.
pub(super) fn is_in(name: &str, zone: &str) -> bool {
    let labels = name.strip_suffix(zone);
    zone.is_empty() || labels.is_some_and(|it| it.is_empty() || it.ends_with('.'))
}
