//! Converts the parser's byte offsets to lines and columns, and collects validation errors.

use std::ops::Range;
use std::path::{Path, PathBuf};

use crate::error::{ConfigError, Position};

/// The name and contents of a configuration file, with an index of line starts.
pub(crate) struct SourceFile<'a> {
    file: PathBuf,
    bytes: &'a [u8],
    line_starts: Vec<usize>,
}

impl<'a> SourceFile<'a> {
    pub(crate) fn new(file: &Path, bytes: &'a [u8]) -> Self {
        let after_newline = bytes
            .iter()
            .enumerate()
            .filter(|(_, byte)| **byte == b'\n')
            .map(|(index, _)| index + 1);
        Self {
            file: file.to_owned(),
            bytes,
            line_starts: std::iter::once(0).chain(after_newline).collect(),
        }
    }

    pub(crate) fn file(&self) -> &Path {
        &self.file
    }

    /// Returns the line number of byte `offset`, starting at 1.
    fn line(&self, offset: usize) -> usize {
        self.line_starts.partition_point(|start| *start <= offset)
    }

    /// Builds an error at byte `offset`. Offsets past the end are clamped.
    pub(crate) fn error(&self, offset: usize, message: String) -> ConfigError {
        let position = self.position(offset, None);
        ConfigError {
            file: self.file.clone(),
            position: Some(position),
            message,
        }
    }

    /// Converts `messages` to errors, sorted by their position in the file. Each message is paired
    /// with the byte offset that it refers to.
    fn errors(&self, mut messages: Vec<(usize, String)>) -> Vec<ConfigError> {
        messages.sort_by_key(|(offset, _)| *offset);
        let mut previous = None;
        let to_error = |(offset, message)| {
            let position = self.position(offset, previous);
            previous = Some((offset, position));
            ConfigError {
                file: self.file.clone(),
                position: Some(position),
                message,
            }
        };
        messages.into_iter().map(to_error).collect()
    }

    /// Returns the line and column of byte `offset`. `earlier` optionally holds a previous offset
    /// and its position. If both offsets are on the same line, columns are counted from the
    /// previous offset, so that many errors on one long line do not take quadratic time.
    fn position(&self, offset: usize, earlier: Option<(usize, Position)>) -> Position {
        let line = self.line(offset);
        let (from, column) = earlier
            .filter(|(_, position)| position.line == line)
            .map_or_else(
                || {
                    let start = self
                        .line_starts
                        .get(line.saturating_sub(1))
                        .copied()
                        .unwrap_or(0);
                    (start, 1)
                },
                |(offset, position)| (offset, position.column),
            );
        let end = offset.min(self.bytes.len());
        let between = self.bytes.get(from..end).unwrap_or_default();
        // Count characters by skipping UTF-8 continuation bytes (RFC 3629 section 3). A byte order
        // mark takes no column.
        let characters = between.iter().filter(|byte| **byte & 0xc0 != 0x80).count();
        let mark = usize::from(from == 0 && between.starts_with(b"\xef\xbb\xbf"));
        Position {
            line,
            column: column + characters - mark,
        }
    }
}

/// The origin of a configuration value: a line of the configuration file, or a CLI command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ValueOrigin {
    /// A line of the file, starting at 1.
    Line(usize),
    /// A command that added a pod or route.
    Command,
}

impl ValueOrigin {
    /// Converts the `line` field of a pod or route to its origin. Line 0 means that a CLI command
    /// added the pod or route.
    pub(crate) fn from_line(line: usize) -> Self {
        if line == 0 {
            Self::Command
        } else {
            Self::Line(line)
        }
    }
}

/// Collects errors during validation.
pub(crate) struct ErrorCollector<'a> {
    source: &'a SourceFile<'a>,
    /// The path of the file from which the running agent loaded its configuration. It is set only
    /// when validating a pod or route that a CLI command adds, and is `None` when validating a
    /// configuration file.
    config_file: Option<&'a Path>,
    messages: Vec<(usize, String)>,
}

impl<'a> ErrorCollector<'a> {
    pub(crate) fn new(source: &'a SourceFile<'a>) -> Self {
        Self {
            source,
            config_file: None,
            messages: Vec::new(),
        }
    }

    /// Creates an error collector for validating a pod or route that a CLI command adds to a
    /// running agent. `config_file` is the path of that agent's configuration file.
    pub(crate) fn for_command(source: &'a SourceFile<'a>, config_file: &'a Path) -> Self {
        Self {
            config_file: Some(config_file),
            ..Self::new(source)
        }
    }

    /// Returns the origin of the value at the span `at`.
    pub(crate) fn origin_of(&self, at: &Range<usize>) -> ValueOrigin {
        ValueOrigin::from_line(self.line(at))
    }

    /// Formats an origin for an error message, such as "in line 7" or "by a command".
    pub(crate) fn describe(&self, origin: ValueOrigin) -> String {
        match (origin, self.config_file) {
            (ValueOrigin::Line(line), None) => format!("in line {line}"),
            (ValueOrigin::Line(line), Some(file)) => {
                format!("in line {line} of {}", file.display())
            }
            (ValueOrigin::Command, _) => "by a command".to_owned(),
        }
    }

    /// Finishes the validation of a pod or route that a CLI command adds.
    ///
    /// # Errors
    /// Returns the reported messages in the order of reporting, if there are any.
    pub(crate) fn into_messages(self) -> Result<(), Vec<String>> {
        if self.messages.is_empty() {
            return Ok(());
        }
        Err(self
            .messages
            .into_iter()
            .map(|(_, message)| message)
            .collect())
    }

    /// Records an error at the span `at`.
    pub(crate) fn report(&mut self, at: &Range<usize>, message: String) {
        self.messages.push((at.start, message));
    }

    /// Returns the line number of the span `at`, starting at 1. Returns 0 when validating a pod or
    /// route that a CLI command adds.
    pub(crate) fn line(&self, at: &Range<usize>) -> usize {
        if self.config_file.is_some() {
            return 0;
        }
        self.source.line(at.start)
    }

    /// Returns all reported errors, sorted by position.
    pub(crate) fn into_errors(self) -> Vec<ConfigError> {
        self.source.errors(self.messages)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_lines_and_characters() {
        let source = SourceFile::new(Path::new("x"), "ab\né1\n".as_bytes());
        let expected = [
            (1, 1),
            (1, 2),
            (1, 3),
            (2, 1),
            (2, 2),
            (2, 2),
            (2, 3),
            (3, 1),
            (3, 1),
        ];
        let line_column = |error: ConfigError| {
            error
                .position
                .map(|position| (position.line, position.column))
        };
        let together = source.errors((0..9).rev().map(|offset| (offset, String::new())).collect());
        for ((offset, error), expected) in together.into_iter().enumerate().zip(expected) {
            assert_eq!(
                line_column(error),
                Some(expected),
                "offset {offset}, counted on"
            );
            assert_eq!(
                line_column(source.error(offset, String::new())),
                Some(expected),
                "offset {offset}"
            );
        }
        assert_eq!(
            line_column(SourceFile::new(Path::new("x"), b"").error(7, String::new())),
            Some((1, 1))
        );
        assert_eq!(
            line_column(
                SourceFile::new(Path::new("x"), "\u{feff}a".as_bytes()).error(3, String::new())
            ),
            Some((1, 1))
        );
    }
}
