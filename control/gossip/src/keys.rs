//! The cluster key file, which the operator provides and `viaduct key` commands modify.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use data_encoding::HEXLOWER_PERMISSIVE as HEX;

use crate::cipher::{KeyId, KeyRing};
use crate::identity::{IdentityError, io_error, write_atomically};

/// The maximum number of keys in a key file.
pub const MAX_KEYS: usize = 16;

/// A cluster key file, with one key of 64 hexadecimal digits per line. The first key is used for
/// encryption, and all keys are accepted for decryption. Empty lines and lines that start with `#`
/// are ignored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyFile {
    path: PathBuf,
    secrets: Vec<[u8; 32]>,
}

/// An operation on this node's copy of the cluster keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyChange {
    /// Lists the keys without changing them.
    List,
    /// Adds a key for decryption.
    Add([u8; 32]),
    /// Makes an existing key the encryption key.
    Use(KeyId),
    /// Removes a key that is not the encryption key.
    Remove(KeyId),
    /// Rereads the key file after an external change.
    Reload,
}

/// The status of a cluster key, without the secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterKeyStatus {
    /// The key ID.
    pub id: KeyId,
    /// Whether this node encrypts with the key.
    pub used: bool,
    /// The number of seconds since a datagram encrypted with this key was last received. `None` if
    /// no such datagram was received.
    pub heard_s: Option<u64>,
}

/// An error from changing the cluster keys. The keys and their file stay unchanged.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    /// No key has this ID.
    #[error("there is no key {}; `viaduct key list` shows the keys", format_key_id(*.0))]
    Unknown(KeyId),
    /// The encryption key cannot be removed.
    #[error("key {} is in use: switch all nodes to another key first", format_key_id(*.0))]
    InUse(KeyId),
    /// The key file already contains [`MAX_KEYS`] keys. The limit exists because each additional
    /// key is another secret that could leak.
    #[error("there are {MAX_KEYS} keys already: remove one that no node uses")]
    TooMany,
    /// The key file cannot be read or written, or is invalid.
    #[error(transparent)]
    File(#[from] IdentityError),
}

/// Formats a key ID as 8 hexadecimal digits.
pub fn format_key_id(id: KeyId) -> String {
    HEX.encode(&id)
}

/// Parses a key ID of 8 hexadecimal digits.
pub fn parse_key_id(text: &str) -> Option<KeyId> {
    HEX.decode(text.as_bytes()).ok()?.try_into().ok()
}

/// Parses a 32-byte key from 64 hexadecimal digits.
pub fn parse_hex_key(text: &str) -> Option<[u8; 32]> {
    HEX.decode(text.as_bytes()).ok()?.try_into().ok()
}

/// Encodes bytes as lowercase hexadecimal digits.
pub fn encode_hex(bytes: &[u8]) -> String {
    HEX.encode(bytes)
}

impl KeyFile {
    /// Reads a key file, which must be accessible only to its owner.
    ///
    /// # Errors
    /// Fails if the file is unreadable, accessible to other users or malformed, or if it has no
    /// keys or too many.
    pub fn read(path: &Path) -> Result<Self, IdentityError> {
        let reading = || io_error("read the cluster's key from", path);
        let file = File::open(path).map_err(reading())?;
        let mode = file.metadata().map_err(reading())?.permissions().mode();
        if mode & 0o077 != 0 {
            return Err(IdentityError::InsecurePermissions(path.to_owned()));
        }
        let text = fs::read_to_string(path).map_err(reading())?;
        let lines = text.lines().map(str::trim);
        let lines = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
        let mut secrets: Vec<[u8; 32]> = Vec::new();
        for line in lines {
            let secret = parse_hex_key(line);
            let secret = secret.ok_or_else(|| IdentityError::NotAKey(path.to_owned()))?;
            if !secrets.contains(&secret) {
                secrets.push(secret);
            }
        }
        if secrets.is_empty() || secrets.len() > MAX_KEYS {
            return Err(IdentityError::NotAKey(path.to_owned()));
        }
        let path = path.to_owned();
        Ok(Self { path, secrets })
    }

    /// Derives the key ring for the cluster named `cluster`.
    pub fn ring(&self, cluster: &str) -> KeyRing {
        KeyRing::new(cluster, &self.secrets)
    }

    /// Applies `change`, writes any modification to disk, and returns the updated key file.
    ///
    /// # Errors
    /// Fails if the key is unknown, if removing it would remove the encryption key, if there are
    /// too many keys, or if the file cannot be read or written.
    pub fn apply(&self, change: &KeyChange, cluster: &str) -> Result<Self, KeyError> {
        let mut new = self.clone();
        let ids: Vec<_> = self.ring(cluster).ids().collect();
        let index_of = |id: &KeyId| {
            let index = ids.iter().position(|known| known == id);
            index.ok_or(KeyError::Unknown(*id))
        };
        match change {
            KeyChange::List => return Ok(new),
            KeyChange::Reload => return Ok(Self::read(&self.path)?),
            KeyChange::Add(secret) if self.secrets.contains(secret) => return Ok(new),
            KeyChange::Add(_) if self.secrets.len() >= MAX_KEYS => return Err(KeyError::TooMany),
            KeyChange::Add(secret) => new.secrets.push(*secret),
            KeyChange::Use(id) => {
                let secret = new.secrets.remove(index_of(id)?);
                new.secrets.insert(0, secret);
            }
            KeyChange::Remove(id) => match index_of(id)? {
                0 => return Err(KeyError::InUse(*id)),
                index => {
                    new.secrets.remove(index);
                }
            },
        }
        let mut text = "# The first key encrypts. All keys decrypt.\n".to_owned();
        for secret in &new.secrets {
            text += &encode_hex(secret);
            text.push('\n');
        }
        write_atomically(&self.path, text.as_bytes())?;
        Ok(new)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(path: &Path, text: &str) {
        fs::write(path, text).expect("written");
        fs::set_permissions(path, fs::Permissions::from_mode(0o600)).expect("set");
    }

    #[test]
    fn key_file_format_and_permissions_are_validated() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("gossip.key");
        let error = |path: &Path| KeyFile::read(path).expect_err("bad").to_string();
        assert!(error(&path).contains("No such file"));
        let key = "0a".repeat(32);
        write(&path, &format!("{key}\n"));
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).expect("set");
        assert!(error(&path).contains("chmod 600"));
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).expect("set");
        assert_eq!(KeyFile::read(&path).expect("a key").secrets, [[10; 32]]);
        write(
            &path,
            &format!("# old\n\n{key}\n {} \n{key}\n", "0B".repeat(32)),
        );
        let two = KeyFile::read(&path).expect("keys").secrets;
        assert_eq!(two, [[10; 32], [11; 32]]);
        for bad in [
            "",
            "# none",
            "0a",
            &"0g".repeat(32),
            &"0a".repeat(33),
            &"\u{e9}a".repeat(32),
            &format!("{key}\nx\n"),
        ] {
            write(&path, bad);
            assert!(error(&path).contains("64 hexadecimal digits"), "{bad}");
        }
    }

    #[test]
    fn keys_are_added_used_and_removed() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("gossip.key");
        write(&path, &"0a".repeat(32));
        let first = KeyFile::read(&path).expect("a key");
        let ids = |file: &KeyFile| file.ring("test").ids().collect::<Vec<_>>();
        let old = ids(&first)[0];
        let two = first
            .apply(&KeyChange::Add([11; 32]), "test")
            .expect("added");
        let new = ids(&two)[1];
        assert_eq!(ids(&two), [old, new]);
        let error = |file: &KeyFile, change| {
            let read = || fs::read_to_string(&path).expect("a file");
            let before = read();
            let error = file.apply(&change, "test").expect_err("refused");
            assert_eq!(read(), before);
            error.to_string()
        };
        assert!(error(&two, KeyChange::Remove(old)).contains("is in use"));
        assert!(error(&two, KeyChange::Use([1, 2, 3, 4])).contains("no key 01020304"));
        let used = two.apply(&KeyChange::Use(new), "test").expect("used");
        assert_eq!(ids(&used), [new, old]);
        let one = used
            .apply(&KeyChange::Remove(old), "test")
            .expect("removed");
        assert_eq!(ids(&one), [new]);
        assert!(error(&one, KeyChange::Remove(old)).contains("no key"));
        assert_eq!(KeyFile::read(&path).expect("keys"), one);
        let mut many = one;
        for n in 0..15 {
            let added = many.apply(&KeyChange::Add([100 + n; 32]), "test");
            many = added.expect("added");
        }
        assert!(error(&many, KeyChange::Add([1; 32])).contains("16 keys"));
    }

    #[test]
    fn key_ids_round_trip() {
        assert_eq!(
            parse_key_id(&format_key_id([0, 1, 0xab, 9])),
            Some([0, 1, 0xab, 9])
        );
        for bad in ["", "0001ab0", "0001ab090", "+001ab09", "0001ab0g"] {
            assert_eq!(parse_key_id(bad), None, "{bad}");
        }
        assert_eq!(encode_hex(&[0, 0xf1]), "00f1");
    }
}
