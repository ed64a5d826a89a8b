//! Installs and uninstalls the CNI plugin binary and its network configuration on this node.

mod loopback;

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use serde_json::{Value, json};

use crate::util::files;

/// The name of the plugin binary, and its `type` in CNI configurations.
const PLUGIN: &str = "viaduct-cni";

/// The default CNI network name.
pub const DEFAULT_NAME: &str = "viaduct";
/// The default directory of CNI plugin binaries.
pub const BIN_DIR: &str = "/opt/cni/bin";
/// The default directory of CNI network configurations.
pub const CONF_DIR: &str = "/etc/cni/net.d";

/// The locations of CNI plugins and their configuration.
pub struct CniInstaller {
    /// Directory of CNI plugin binaries
    pub bin_dir: PathBuf,
    /// Directory of CNI network configurations; the runtime uses the first file
    pub conf_dir: PathBuf,
    /// CNI network name; the file is named NN-NAME.conflist
    pub name: String,
}

impl Default for CniInstaller {
    fn default() -> Self {
        Self {
            bin_dir: BIN_DIR.into(),
            conf_dir: CONF_DIR.into(),
            name: DEFAULT_NAME.to_owned(),
        }
    }
}

/// Optional keys for the plugin's CNI configuration. For a field that is `None`, the plugin uses
/// its default.
#[derive(Debug, Default)]
pub struct CniPluginOptions {
    /// The node name of the agent to contact.
    pub node: Option<String>,
    /// The directory that contains the agent's control socket.
    pub directory: Option<String>,
    /// The overlay network to attach containers to.
    pub network: Option<String>,
}

impl CniInstaller {
    /// Returns the path of this network's `.conflist` file.
    ///
    /// # Errors
    /// If the name is not a valid CNI network name.
    pub fn conflist_path(&self) -> anyhow::Result<PathBuf> {
        let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '.' | '-');
        let sound = self.name.starts_with(|c: char| c.is_ascii_alphanumeric());
        ensure!(
            sound && self.name.chars().all(plain),
            "--name: {:?} is not a valid network name: use letters, digits, \"_\", \".\" and \"-\"",
            self.name
        );
        // Sort before flannel and Calico (10), and after Multus, which delegates to the next file.
        // An additional network sorts after the default one.
        let priority = if self.name == DEFAULT_NAME {
            "05"
        } else {
            "06"
        };
        Ok(self
            .conf_dir
            .join(format!("{priority}-{}.conflist", self.name)))
    }

    /// Installs the plugin binary and its configuration, and returns a summary for the user.
    ///
    /// The binary is copied from `plugin`, or else from the directory of this executable. It is
    /// installed first, so that a runtime never sees the configuration without it. It also serves
    /// as the `loopback` plugin if there is none. Chained plugins stay in the configuration.
    ///
    /// # Errors
    /// When a file cannot be read or written.
    pub fn install(
        &self,
        plugin: Option<&Path>,
        options: CniPluginOptions,
    ) -> anyhow::Result<String> {
        let file = self.conflist_path()?;
        let plugin = match plugin {
            Some(plugin) => plugin.to_owned(),
            None => std::env::current_exe()
                .context("cannot find this program")?
                .with_file_name(PLUGIN),
        };
        let program = fs::read(&plugin)
            .with_context(|| format!("cannot read the plugin {}", plugin.display()))?;
        let installed = self.bin_dir.join(PLUGIN);
        install_file(&installed, &program, 0o755)?;
        let loopback = loopback::provide(&self.bin_dir, &program)?;
        let loopback = loopback.map_or_else(String::new, |it| format!(", {}", it.display()));
        let mut entry = json!({
            "type": PLUGIN,
            "capabilities": { "portMappings": true, "bandwidth": true, "ips": true, "mac": true },
        });
        for (key, value) in [
            ("node", options.node),
            ("directory", options.directory),
            ("network", options.network),
        ] {
            if let Some(value) = value {
                entry[key] = value.into();
            }
        }
        self.write_conflist(&file, entry)?;
        let first = self.shadowed_by(&file).map_or_else(String::new, |first| {
            format!(
                "; {} comes before it, so runtimes use that file",
                first.display()
            )
        });
        Ok(format!(
            "installed {}{loopback} and {}{first}",
            installed.display(),
            file.display()
        ))
    }

    /// Writes the network configuration, with `entry` as Viaduct's plugin. If the file chains other
    /// plugins, only that entry is replaced: they may depend on the rest, such as `cniVersion`.
    fn write_conflist(&self, file: &Path, entry: Value) -> anyhow::Result<()> {
        let old: Value = match fs::read(file) {
            Ok(text) => serde_json::from_slice(&text).unwrap_or_default(),
            Err(error) if error.kind() == ErrorKind::NotFound => Value::Null,
            Err(error) => {
                return Err(error).with_context(|| format!("cannot read {}", file.display()));
            }
        };
        let chain = old["plugins"].as_array().filter(|it| it.len() > 1);
        let position = chain.and_then(|it| it.iter().position(|it| it["type"] == PLUGIN));
        let list = if let Some(position) = position {
            let mut list = old.clone();
            list["plugins"][position] = entry;
            list
        } else {
            json!({ "cniVersion": "1.0.0", "name": self.name, "plugins": [entry] })
        };
        // A needless write could undo a concurrent change by another plugin's installer.
        if list == old {
            return Ok(());
        }
        install_file(file, format!("{list:#}\n").as_bytes(), 0o644)
    }

    /// Returns the CNI configuration file whose name sorts before that of `file`, if there is one.
    /// Container runtimes would use the returned file instead of `file`.
    fn shadowed_by(&self, file: &Path) -> Option<PathBuf> {
        let first = self.configurations().into_iter().next();
        first.filter(|first| first.as_path() < file)
    }

    /// Lists the CNI configuration files in the order in which runtimes read them.
    fn configurations(&self) -> Vec<PathBuf> {
        let entries = fs::read_dir(&self.conf_dir).into_iter().flatten().flatten();
        let files = entries.map(|entry| entry.path()).filter(|path| {
            let ending = path.extension().unwrap_or_default();
            ["conf", "conflist", "json"].iter().any(|it| ending == *it)
        });
        let mut files: Vec<_> = files.collect();
        files.sort_unstable();
        files
    }

    /// Returns a warning for each CNI configuration file other than Viaduct's. The warning explains
    /// which file container runtimes use.
    pub(crate) fn conflict_warnings(&self) -> Vec<String> {
        let Ok(own) = self.conflist_path() else {
            return Vec::new();
        };
        let others = self.configurations().into_iter().filter(|it| *it != own);
        let warning = |other: PathBuf| {
            let (it, ours) = (other.display(), own.display());
            if other < own {
                format!(
                    "{it} is another network's configuration, and comes before {ours}: container \
                     runtimes use the first file, so remove it, unless it delegates to the next \
                     one, as Multus does"
                )
            } else {
                format!(
                    "{it} is another network's configuration: new pods use Viaduct as soon as \
                     {ours} exists, and running pods keep their network until they are restarted; \
                     see docs/migrate.md"
                )
            }
        };
        others.map(warning).collect()
    }

    /// Removes the CNI configuration and then the plugin binary, in that order so that no container
    /// runtime calls a missing plugin. Keeps the binary if another configuration uses it. Also
    /// removes Viaduct's `loopback` plugin, unless any configuration remains. Returns the removed
    /// paths.
    ///
    /// # Errors
    /// If the configuration file belongs to another plugin, or a file cannot be read or removed.
    pub fn uninstall(&self) -> anyhow::Result<Vec<PathBuf>> {
        let file = self.conflist_path()?;
        match fs::read(&file) {
            Ok(text) => ensure!(
                calls_plugin(&text),
                "{} does not name {PLUGIN}: it belongs to another plugin and was not removed",
                file.display()
            ),
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => {
                return Err(error).with_context(|| format!("cannot read {}", file.display()));
            }
        }
        let mut others = self.configurations();
        others.retain(|it| *it != file);
        let needed = (others.iter()).any(|it| fs::read(it).is_ok_and(|text| calls_plugin(&text)));
        let loopback = loopback::provided(&self.bin_dir).filter(|_| others.is_empty());
        let plugin = (!needed).then(|| self.bin_dir.join(PLUGIN));
        let mut removed = Vec::new();
        for path in [Some(file), plugin, loopback].into_iter().flatten() {
            match fs::remove_file(&path) {
                Ok(()) => removed.push(path),
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) => {
                    return Err(error).with_context(|| format!("cannot remove {}", path.display()));
                }
            }
        }
        Ok(removed)
    }
}

/// Checks whether a `.conf` or `.conflist` file uses the Viaduct plugin.
fn calls_plugin(text: &[u8]) -> bool {
    let config: Value = serde_json::from_slice(text).unwrap_or_default();
    let mut plugins = config["plugins"].as_array().into_iter().flatten();
    config["type"] == PLUGIN || plugins.any(|plugin| plugin["type"] == PLUGIN)
}

fn install_file(path: &Path, bytes: &[u8], mode: u32) -> anyhow::Result<()> {
    let directory = path.parent().unwrap_or(Path::new("/"));
    // Runtimes ignore the temporary file's extension.
    fs::create_dir_all(directory)
        .and_then(|()| files::replace(path, bytes, mode))
        .with_context(|| format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_cni_configurations_are_reported_in_order() {
        let directory = tempfile::tempdir().expect("a folder");
        let places = CniInstaller {
            conf_dir: directory.path().to_owned(),
            ..CniInstaller::default()
        };
        assert_eq!(places.conflict_warnings(), [""; 0]);
        for name in [
            "05-viaduct.conflist",
            "00-multus.conf",
            "10-flannel.conflist",
            "notes.txt",
        ] {
            fs::write(directory.path().join(name), "{}").expect("written");
        }
        let further = CniInstaller {
            name: "blue".to_owned(),
            ..CniInstaller::default()
        };
        let [first, second] =
            [&CniInstaller::default(), &further].map(|it| it.conflist_path().expect("a name"));
        assert!(first < second, "a further network is not the usual one");
        let others = places.conflict_warnings();
        let [first, last] = &others[..] else {
            panic!("{others:?}");
        };
        assert!(
            first.contains("00-multus.conf is") && first.contains("comes before"),
            "{first}"
        );
        assert!(
            last.contains("10-flannel.conflist is") && last.contains("new pods"),
            "{last}"
        );
    }

    #[test]
    fn uninstall_keeps_the_binary_while_another_network_uses_it() {
        let directory = tempfile::tempdir().expect("a folder");
        let [first, second] = ["viaduct", "blue"].map(|name| CniInstaller {
            bin_dir: directory.path().join("bin"),
            conf_dir: directory.path().join("net.d"),
            name: name.to_owned(),
        });
        let plugin = directory.path().join("some-program");
        fs::write(&plugin, "").expect("written");
        for places in [&first, &second] {
            places
                .install(Some(&plugin), CniPluginOptions::default())
                .expect("installed");
        }
        let program = directory.path().join("bin").join(PLUGIN);
        for (places, removed, stays) in [(&second, 1, true), (&first, 2, false), (&first, 0, false)]
        {
            assert_eq!(places.uninstall().expect("its own").len(), removed);
            assert_eq!(program.exists(), stays);
        }
    }
}
