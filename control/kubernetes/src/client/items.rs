//! Splits a JSON list response into its items while it arrives.
//!
//! A list from the watch cache has no pages. Its body can be hundreds of megabytes, of which
//! Viaduct keeps a few percent, so only one item is buffered at a time.

/// An incremental scanner of a JSON object with an `items` array.
#[derive(Default)]
pub(super) struct ItemSplitter {
    /// The response so far, with `0` in place of each item.
    envelope: Vec<u8>,
    /// The incomplete item. Empty between items.
    item: Vec<u8>,
    depth: usize,
    in_items: bool,
    in_string: bool,
    escaped: bool,
}

impl ItemSplitter {
    /// Scans the next part of the response, and passes each completed item to `on_item`.
    pub(super) fn feed<E>(
        &mut self,
        chunk: &[u8],
        mut on_item: impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        for &byte in chunk {
            let token = self.token(byte);
            match token {
                Some(b'{' | b'[') => self.depth += 1,
                Some(b'}' | b']') => self.depth = self.depth.saturating_sub(1),
                _ => {}
            }
            if !self.item.is_empty() || (self.in_items && self.depth == 3 && token == Some(b'{')) {
                self.item.push(byte);
                if self.depth == 2 {
                    on_item(&self.item)?;
                    self.item.clear();
                    self.envelope.push(b'0');
                }
                continue;
            }
            if self.depth < 2 {
                self.in_items = false;
            } else if self.depth == 2 && token == Some(b'[') {
                let key = self.envelope.trim_ascii_end().strip_suffix(b":");
                self.in_items = key.is_some_and(|it| it.trim_ascii_end().ends_with(b"\"items\""));
            }
            self.envelope.push(byte);
        }
        Ok(())
    }

    /// Returns the response without its items. It is valid JSON only if the response was complete.
    pub(super) fn envelope(&self) -> &[u8] {
        &self.envelope
    }

    /// Returns `byte` unless it is part of a string.
    const fn token(&mut self, byte: u8) -> Option<u8> {
        if self.escaped {
            self.escaped = false;
        } else if byte == b'"' {
            self.in_string = !self.in_string;
        } else if self.in_string {
            self.escaped = byte == b'\\';
        } else {
            return Some(byte);
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn items_are_found_wherever_the_chunks_end() {
        let items = json!([{ "a": "}]\"\\", "items": [{}] }, {}, { "b": [[{ "c": "{[" }]] }]);
        let list = json!({ "a": [{ "b": 1 }], "items": items, "metadata": { "items": [{}] } });
        for text in [list.to_string(), format!("{list:#}")] {
            for size in 1..text.len() {
                let (mut splitter, mut found) = (ItemSplitter::default(), Vec::<Value>::new());
                for chunk in text.as_bytes().chunks(size) {
                    let parse = |item: &[u8]| serde_json::from_slice(item).map(|it| found.push(it));
                    splitter.feed(chunk, parse).expect("whole items");
                }
                assert_eq!(json!(found), items);
                let mut rest: Value = serde_json::from_slice(splitter.envelope()).expect("JSON");
                assert_eq!(rest["items"], json!([0, 0, 0]));
                rest["items"] = items.clone();
                assert_eq!(rest, list);
            }
        }
    }
}
