//! Parses the snippets that only set or clear headers. Anything else is an error.

use std::iter::{Peekable, from_fn};
use std::mem;
use std::str::Chars;

use http::HeaderName;

use crate::annotated::client_certificates;
use crate::annotated::headers::{HeaderEdit, HeaderEdits};
use crate::annotated::template::Template;
use crate::compile::filters::{PROTECTED_HEADERS, header_name};
use crate::headers::forwarded::resembles;

/// The maximum size of a snippet, in bytes.
const MAX_SIZE: usize = 16 << 10;
/// The maximum number of words in a snippet.
const MAX_WORDS: usize = 256;
/// The maximum number of variables in a snippet.
const MAX_VARIABLES: usize = 32;

/// Parses a `configuration-snippet`.
pub(super) fn for_location(text: &str) -> Result<HeaderEdits, String> {
    let all = directives(text)?;
    let words = || all.iter().flatten();
    if text.len() > MAX_SIZE
        || words().count() > MAX_WORDS
        || words().flat_map(|it| it.matches('$')).count() > MAX_VARIABLES
    {
        return Err(format!(
            "the snippet exceeds {MAX_SIZE} bytes, {MAX_WORDS} words or {MAX_VARIABLES} variables"
        ));
    }
    let mut edits = HeaderEdits {
        needs_request_id: words().any(|it| it.contains("req_id") || it.contains("request_id")),
        ..HeaderEdits::default()
    };
    for words in &all {
        let words: Vec<_> = words.iter().map(String::as_str).collect();
        add_directive(&words, &mut edits)?;
    }
    Ok(edits)
}

/// Parses a `server-snippet`.
pub(super) fn for_server(text: &str) -> Result<HeaderEdits, String> {
    let edits = for_location(text)?;
    if edits.changes_request() {
        return Err("this snippet can change only response headers".to_owned());
    }
    Ok(edits)
}

/// Parses an `auth-snippet`.
pub(super) fn for_auth(text: &str) -> Result<Vec<HeaderEdit>, String> {
    let edits = for_location(text)?;
    if edits.changes_response() || !edits.input.is_empty() {
        return Err("this snippet can contain only proxy_set_header".to_owned());
    }
    // `auth-url` can name this proxy, whose address may be in another host's source ranges.
    if edits.request.iter().any(|(name, _)| name == "host") {
        return Err("this snippet cannot change Host".to_owned());
    }
    Ok(edits.request)
}

fn add_directive(words: &[&str], to: &mut HeaderEdits) -> Result<(), String> {
    match *words {
        ["proxy_http_version", "1.1"] => {}
        ["proxy_set_header", name, value] if is_for_websocket(name, value) => {}
        ["proxy_set_header" | "grpc_set_header", name, value] => {
            to.request.push(edit(name, value)?);
        }
        ["proxy_hide_header", name] => to.hidden.push(editable(name)?),
        ["add_header", name, value] => to.added.push((edit(name, value)?, false)),
        ["add_header", name, value, "always"] => to.added.push((edit(name, value)?, true)),
        ["more_set_headers", _, ..] => to.replaced.extend(lines(words, true)?),
        ["more_clear_headers", _, ..] => to.replaced.extend(lines(words, false)?),
        ["more_set_input_headers", _, ..] => to.input.extend(lines(words, true)?),
        ["more_clear_input_headers", _, ..] => to.input.extend(lines(words, false)?),
        _ => return Err(unsupported(words.first().unwrap_or(&";"))),
    }
    Ok(())
}

fn unsupported(directive: &str) -> String {
    format!("a snippet can only set or clear headers, so this {directive:?} is not supported")
}

/// Returns whether a header only enables upgrades, which the proxy forwards anyway.
fn is_for_websocket(name: &str, value: &str) -> bool {
    match &*value.to_ascii_lowercase() {
        "$http_upgrade" => name.eq_ignore_ascii_case("upgrade"),
        "upgrade" | "$connection_upgrade" | "$http_connection" => {
            name.eq_ignore_ascii_case("connection")
        }
        _ => false,
    }
}

/// Parses the arguments of a `more_*` directive, each of the form `NAME` or `NAME: VALUE`.
fn lines(words: &[&str], sets: bool) -> Result<Vec<HeaderEdit>, String> {
    let edits = words.iter().skip(1).map(|line| {
        let (name, value) = line.split_once(':').unwrap_or((line, ""));
        edit(name.trim(), if sets { value } else { "" })
    });
    edits.collect()
}

pub(super) fn edit(name: &str, value: &str) -> Result<HeaderEdit, String> {
    Ok((editable(name)?, Template::header(value.trim_matches(' '))?))
}

/// Parses a header name. Rejects options, wildcards, framing and the client certificate's headers.
fn editable(text: &str) -> Result<HeaderName, String> {
    let name = header_name(text)?;
    let mut reserved = PROTECTED_HEADERS
        .iter()
        .chain(&client_certificates::HEADERS);
    if text.starts_with('-')
        || text.contains(['*', '$'])
        || reserved.any(|it| resembles(name.as_str(), it))
    {
        return Err(format!("a snippet cannot use {text:?} as a header name"));
    }
    Ok(name)
}

/// Splits nginx configuration without blocks into the words of each directive.
fn directives(text: &str) -> Result<Vec<Vec<String>>, String> {
    let (mut all, mut words) = (Vec::new(), Vec::<String>::new());
    let mut rest = text.chars().peekable();
    while let Some(first) = rest.next() {
        match first {
            '#' => while rest.next_if(|it| *it != '\n').is_some() {},
            ';' => all.push(mem::take(&mut words)),
            _ if first.is_ascii_whitespace() => {}
            _ => match word(first, &mut rest) {
                Some(word) => words.push(word),
                None => return Err(unsupported(words.first().map_or("syntax", String::as_str))),
            },
        }
    }
    match words.first() {
        Some(name) => Err(format!("{name:?} does not end with a semicolon")),
        None => Ok(all),
    }
}

/// Reads the word that starts with `first`, and removes its quotes.
fn word(first: char, rest: &mut Peekable<Chars<'_>>) -> Option<String> {
    let is_end = |it: &char| it.is_ascii_whitespace() || *it == ';';
    let mut word = String::new();
    if !matches!(first, '"' | '\'') {
        word.push(first);
        word.extend(from_fn(|| rest.next_if(|it| !is_end(it))));
        let is_plain = first != '}' && !word.replace("${", "").contains(['{', '\\']);
        return is_plain.then_some(word);
    }
    loop {
        match rest.next()? {
            '\\' => word.push(rest.next().filter(|it| matches!(it, '"' | '\'' | '\\'))?),
            it if it == first => return rest.peek().is_none_or(is_end).then_some(word),
            it => word.push(it),
        }
    }
}
