//! Loads a configuration from a file or a string.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use ipnet::IpNet;
use serde::Deserialize;
use toml::Spanned;
use toml::de::{DeTable, Deserializer};

use crate::error::{ConfigError, ConfigErrors};
use crate::model::Config;
use crate::source::{ErrorCollector, SourceFile};
use crate::{hint, raw, validate};

/// The maximum size of a configuration file in bytes (16 MiB).
pub const MAX_FILE_BYTES: u64 = 16 << 20;

/// Host-specific default values for keys that the configuration file omits. These defaults let all
/// nodes share one configuration file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostDefaults {
    /// The default for `node.name`.
    pub node: Option<String>,
    /// The default for `underlay.interface`.
    pub interface: Option<String>,
}

impl HostDefaults {
    fn apply_to(&self, root: &mut raw::Root) {
        let text = |text: &String| Spanned::new(0..0, text.clone());
        if let Some(name) = &self.node {
            let node = root
                .node
                .get_or_insert_with(|| Spanned::new(0..0, raw::Node::default()));
            node.as_mut().name.get_or_insert_with(|| text(name));
        }
        if let Some(interface) = &self.interface {
            let underlay = root
                .underlay
                .get_or_insert_with(|| Spanned::new(0..0, raw::Underlay::default()));
            let underlay = underlay.as_mut();
            underlay.interface.get_or_insert_with(|| text(interface));
        }
    }
}

impl Config {
    /// Reads and validates the configuration file at `path`.
    ///
    /// # Errors
    /// Returns one error if the file is unreadable, larger than [`MAX_FILE_BYTES`] or not UTF-8.
    /// Otherwise fails like [`Config::parse`].
    pub fn load(path: &Path, defaults: &HostDefaults) -> Result<Self, ConfigErrors> {
        Self::load_with(path, defaults, &[])
    }

    /// Reads and validates this configuration's file again. The current node name, underlay
    /// interface and discovered cluster prefixes apply where the file omits them.
    ///
    /// # Errors
    /// Fails like [`Config::load`].
    pub fn reread(&self) -> Result<Self, ConfigErrors> {
        let defaults = HostDefaults {
            node: Some(self.node.name.clone()),
            interface: Some(self.underlay.interface.clone()).filter(|it| !it.is_empty()),
        };
        let network = self.networks.first().filter(|_| self.has_api_servers());
        let cluster = network.map_or(&[][..], |it| &it.cluster_prefixes);
        Self::load_with(&self.file, &defaults, cluster)
    }

    fn load_with(
        path: &Path,
        defaults: &HostDefaults,
        cluster: &[IpNet],
    ) -> Result<Self, ConfigErrors> {
        let file_error = |message| ConfigError {
            file: path.to_owned(),
            position: None,
            message,
        };
        let bytes = read(path).map_err(|error| file_error(read_error_message(&error)))?;
        if bytes.len() as u64 > MAX_FILE_BYTES {
            return Err(file_error(
                "larger than the 16 MiB limit for a configuration; check the path".into(),
            )
            .into());
        }
        match std::str::from_utf8(&bytes) {
            Ok(text) => parse(&SourceFile::new(path, &bytes), text, defaults, cluster),
            Err(error) => {
                let message = "not UTF-8, which TOML requires; save the file as UTF-8".into();
                Err(SourceFile::new(path, &bytes)
                    .error(error.valid_up_to(), message)
                    .into())
            }
        }
    }

    /// Parses and validates the TOML in `text`. `name` is the file name for error messages and
    /// [`Config::file`].
    ///
    /// # Errors
    /// Returns the first syntax error, unknown key or type mismatch. If there is none, returns all
    /// validation errors. Each error has a position.
    pub fn parse(text: &str, name: &str) -> Result<Self, ConfigErrors> {
        let source = SourceFile::new(Path::new(name), text.as_bytes());
        parse(&source, text, &HostDefaults::default(), &[])
    }
}

/// Parses and validates `text`. `cluster` is the default for the first `cluster_prefixes`, unless
/// it is empty.
fn parse(
    source: &SourceFile<'_>,
    text: &str,
    defaults: &HostDefaults,
    cluster: &[IpNet],
) -> Result<Config, ConfigErrors> {
    let locate = |error: toml::de::Error| {
        let offset = error.span().map_or(0, |span| span.start);
        source.error(offset, hint::explain(error.message()))
    };
    let document = DeTable::parse(text).map_err(locate)?;
    let mut problems = ErrorCollector::new(source);
    let mut root = raw::Root::deserialize(Deserializer::from(document)).map_err(locate)?;
    defaults.apply_to(&mut root);
    if let Some(network) = root.networks.first_mut().filter(|_| !cluster.is_empty()) {
        let at = network.span();
        let texts = cluster
            .iter()
            .map(|it| Spanned::new(at.clone(), it.to_string()));
        let list = Spanned::new(at.clone(), texts.collect());
        network.as_mut().cluster_prefixes.get_or_insert(list);
    }
    let config = validate::config(&root, source.file(), &mut problems);
    let errors = problems.into_errors();
    if errors.is_empty() {
        Ok(config)
    } else {
        Err(ConfigErrors::new(errors))
    }
}

fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    // Limit the read instead of checking the file size, which is 0 for a device or a pipe.
    File::open(path)?
        .take(MAX_FILE_BYTES + 1)
        .read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn read_error_message(error: &io::Error) -> String {
    let advice = match error.kind() {
        io::ErrorKind::NotFound => "check the path, or start from one of examples/",
        io::ErrorKind::PermissionDenied => "run as root, or let this user read it",
        io::ErrorKind::IsADirectory => "give a file inside it",
        _ => "check the path",
    };
    format!("cannot read the configuration: {error}; {advice}")
}
