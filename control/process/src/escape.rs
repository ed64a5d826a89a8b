//! Escapes text from users and other hosts, so that it cannot forge a line or control a terminal.

use std::fmt::Write;

/// Returns whether a character ends a line, controls a terminal or reorders the text around it.
fn is_unsafe(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Returns the text as one line. Characters that could end a line, control a terminal or reorder
/// text are replaced by escape sequences such as `\n` or `\u{1b}`. Escaping the result again
/// changes nothing.
pub fn line(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        if is_unsafe(c) {
            escaped.extend(c.escape_default());
        } else {
            escaped.push(c);
        }
    }
    escaped
}

/// Escapes the unsafe characters in already formatted output, except for newlines and tabs. The
/// escapes use JSON's notation, such as `\u001b`, so a JSON document keeps its meaning.
pub fn document(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        if is_unsafe(c) && !matches!(c, '\n' | '\t') {
            let _ = write!(escaped, "\\u{:04x}", u32::from(c));
        } else {
            escaped.push(c);
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsafe_characters_are_written_out() {
        for (text, as_line, as_document) in [
            ("vé\"b\\", "vé\"b\\", "vé\"b\\"),
            ("a\n\tb", r"a\n\tb", "a\n\tb"),
            ("a\rb", r"a\rb", r"a\u000db"),
            ("\u{1b}[2J", r"\u{1b}[2J", r"\u001b[2J"),
            ("\u{85}\u{2028}", r"\u{85}\u{2028}", r"\u0085\u2028"),
            ("\u{202e}", r"\u{202e}", r"\u202e"),
        ] {
            assert_eq!(line(text), as_line);
            assert_eq!(line(as_line), as_line);
            assert_eq!(document(text), as_document);
        }
    }
}
