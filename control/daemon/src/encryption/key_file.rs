//! This node's private key, in the file `NODE.wireguard`.
//!
//! The file has a comment with the format's version, and the key in Base64. The output of
//! `wg genkey`, which has no comment, is accepted too.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use data_encoding::BASE64;
use viaduct_config::EncryptionConfig;
use viaduct_wireguard::PrivateKey;

use crate::util::files;

const HEADER: &str = "# viaduct wireguard key, version 1";

pub(crate) fn path(config: &EncryptionConfig, node: &str) -> PathBuf {
    config.state.join(format!("{node}.wireguard"))
}

/// Reads the key. Returns `None` if the file does not exist.
///
/// # Errors
/// If the file is unreadable, is not a key, or is accessible to other users.
pub(crate) fn read(path: &Path) -> anyhow::Result<Option<PrivateKey>> {
    let shown = path.display();
    let bytes = match fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        bytes => bytes.with_context(|| format!("cannot read the WireGuard key {shown}"))?,
    };
    let mode = fs::metadata(path)?.permissions().mode();
    ensure!(
        mode.trailing_zeros() >= 6,
        "{shown} is accessible to users other than its owner; chmod 600 it"
    );
    let text = String::from_utf8_lossy(&bytes);
    let text = text.trim_start_matches('\u{feff}').trim_start();
    let key = text
        .strip_prefix(HEADER)
        .unwrap_or(text)
        .trim()
        .parse()
        .ok();
    key.map(Some).with_context(|| {
        format!("{shown} is not a WireGuard key; restore it, or remove it to get a new key")
    })
}

/// Generates a key, and replaces the file with it.
///
/// # Errors
/// If the file cannot be written. It is then unchanged.
pub(super) fn generate(path: &Path) -> anyhow::Result<PrivateKey> {
    let key = PrivateKey::from_bytes(viaduct_gossip::random()?);
    let text = format!("{HEADER}\n{}\n", BASE64.encode(key.expose()));
    (path.parent().map_or(Ok(()), fs::create_dir_all))
        .and_then(|()| files::replace(path, text.as_bytes(), 0o600))
        .with_context(|| format!("cannot write the WireGuard key {}", path.display()))?;
    Ok(key)
}

pub(super) fn read_or_generate(path: &Path) -> anyhow::Result<PrivateKey> {
    read(path)?.map_or_else(|| generate(path), Ok)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A file of version 1, with Alice's key of RFC 7748, section 6.1.
    const VERSION_1: &str =
        "# viaduct wireguard key, version 1\ndwdtCnMYpX08FsFyUbJmRd9ML4frwJkqsXf7pR25LCo=\n";
    const PUBLIC: &str = "hSDwCYkwp1R0i33ctD73Wg2/Og0mOBr066SpjqqbTmo=";

    fn public_key(text: &str, mode: u32) -> Result<String, String> {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("a.wireguard");
        fs::write(&path, text).expect("written");
        fs::set_permissions(&path, fs::Permissions::from_mode(mode)).expect("changed");
        let key = read_or_generate(&path).map_err(|error| format!("{error:#}"));
        assert_eq!(fs::read_to_string(&path).expect("readable"), text);
        key.map(|it| it.public_key().to_string())
    }

    #[test]
    fn version_1_and_bare_keys_are_read() {
        let bare = VERSION_1.lines().nth(1).expect("a key");
        let windows = format!("\u{feff}{}", VERSION_1.replace('\n', "\r\n"));
        for text in [VERSION_1, bare, &windows] {
            assert_eq!(public_key(text, 0o600).as_deref(), Ok(PUBLIC), "{text}");
        }
    }

    #[test]
    fn an_unusable_file_is_reported_without_its_contents() {
        for (text, mode, reason) in [
            (VERSION_1, 0o640, "chmod 600"),
            (
                &VERSION_1.replace("version 1", "version 2"),
                0o600,
                "is not a",
            ),
            (&VERSION_1.replace('=', ""), 0o600, "is not a"),
            ("", 0o600, "is not a"),
        ] {
            let error = public_key(text, mode).expect_err(text);
            assert!(error.contains(reason) && !error.contains("dwdt"), "{error}");
        }
    }

    #[test]
    fn a_generated_key_is_private_and_stays() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("new/a.wireguard");
        let load = || read_or_generate(&path).expect("a key").public_key();
        let first = load();
        assert_eq!(load(), first);
        assert_ne!(generate(&path).expect("a key").public_key(), first);
    }
}
