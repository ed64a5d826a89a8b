//! Formats names and numbers for labels.

use viaduct_process::escape;

use crate::graph::{Link, Peer, Verdict};

/// The verdicts, in the order of the legend.
pub(crate) const VERDICTS: [Verdict; 4] = [
    Verdict::Allowed,
    Verdict::Unanswered,
    Verdict::Audited,
    Verdict::Denied,
];

pub(crate) const fn verdict(verdict: Verdict) -> &'static str {
    match verdict {
        Verdict::Allowed => "allowed",
        Verdict::Unanswered => "unanswered",
        Verdict::Audited => "audited",
        Verdict::Denied => "denied",
    }
}

/// Escapes control characters, directional marks, and the two noncharacters that XML forbids.
pub(crate) fn printable(text: &str) -> String {
    let others = ['\u{61c}', '\u{200e}', '\u{200f}', '\u{fffe}', '\u{ffff}'];
    let present = others.into_iter().filter(|c| text.contains(*c));
    present.fold(escape::line(text), |text, c| {
        text.replace(c, &c.escape_default().to_string())
    })
}

/// Returns a printable kind or port that fits one line, by dropping its middle.
pub(super) fn short(text: &str) -> String {
    let mut chars: Vec<_> = printable(text).chars().collect();
    if chars.len() > 27 {
        chars.splice(12..chars.len() - 14, ['…']);
    }
    chars.into_iter().collect()
}

/// Estimates the width of text in Helvetica, in pixels.
pub(super) fn width(text: &str, font_size: f64) -> f64 {
    let em = |c| match c {
        'f' | 'i' | 'j' | 'l' | 'r' | 't' | ' ' | '.' | ',' | ':' | '/' | '-' | '·' => 0.34,
        'm' | 'w' | 'A'..='Z' => 0.85,
        '!'..='\u{52f}' => 0.59,
        _ => 1.0,
    };
    text.chars().map(em).sum::<f64>() * font_size
}

/// Estimates the width of bold text in DejaVu Sans, the widest common substitute for Helvetica.
pub(super) fn bold_width(text: &str, font_size: f64) -> f64 {
    1.2 * width(text, font_size)
}

/// Breaks printable text into lines of at most `limit` ems, between words where possible.
pub(super) fn wrap(text: &str, limit: f64) -> Vec<String> {
    break_after(&[' '], text, limit)
}

/// Breaks a name into the printable lines of its box.
pub(super) fn name_lines(name: &str) -> Vec<String> {
    break_after(&[' ', '-', '.', ':'], name, 11.0)
}

fn break_after(separators: &[char], text: &str, limit: f64) -> Vec<String> {
    let (mut lines, mut line) = (Vec::new(), String::new());
    for c in printable(text).chars() {
        line.push(c);
        if width(&line, 1.0) > limit {
            let rest = line.split_off(line.rfind(separators).map_or(line.len(), |at| at + 1));
            lines.push(std::mem::replace(&mut line, rest));
        }
    }
    lines.extend((!line.is_empty()).then_some(line));
    lines
}

pub(crate) fn name(peer: &Peer) -> String {
    match &peer.namespace {
        Some(namespace) => format!("{namespace}/{}", peer.name),
        None => peer.name.clone(),
    }
}

pub(crate) fn port(link: &Link) -> String {
    match link.port {
        Some(port) => format!("{port}/{}", link.protocol),
        None => link.protocol.clone(),
    }
}

pub(crate) fn count(number: usize, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// Formats two or three digits, in the largest of `units` that fits. Units are 1,000 apart.
fn scaled(value: f64, units: &[&str]) -> String {
    if value >= 999.5 && units.len() > 1 {
        return scaled(value / 1000.0, &units[1..]);
    }
    let digits = format!("{value:.*}", usize::from(value < 9.95));
    format!("{}{}", digits.trim_end_matches(".0"), units[0])
}

pub(crate) fn throughput(bytes_per_s: f64) -> String {
    scaled(bytes_per_s, &[" B/s", " kB/s", " MB/s", " GB/s"])
}

pub(crate) fn connection_rate(per_s: f64) -> String {
    if per_s < 1.0 {
        scaled(per_s * 60.0, &[" conn/min"])
    } else {
        scaled(per_s, &[" conn/s", "k conn/s"])
    }
}

pub(crate) fn round_trip(microseconds: u64) -> String {
    let microseconds = u32::try_from(microseconds).unwrap_or(u32::MAX);
    scaled(microseconds.into(), &[" µs", " ms", " s"])
}

pub(crate) fn ago(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s ago"),
        120..7200 => format!("{} min ago", seconds / 60),
        _ => format!("{} h ago", seconds / 3600),
    }
}
