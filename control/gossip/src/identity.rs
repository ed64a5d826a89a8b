//! A node's persistent state: its signing key, its incarnation and the time at which it first
//! advertised each of its prefixes.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use ipnet::IpNet;
use ring::rand::SystemRandom;
use ring::signature::Ed25519KeyPair;
use viaduct_mounts::state_files;

use crate::record::{MAX_JUMP, MAX_SECONDS};
use crate::unchecked;

/// An error from loading or storing a node's keys or state.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// A file or directory cannot be read or written.
    #[error("cannot {doing} {}: {error}", path.display())]
    Io {
        /// The operation that failed, such as "write".
        doing: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The underlying I/O error.
        error: io::Error,
    },
    /// The cluster key file is accessible to users other than its owner.
    #[error("{} is accessible to users other than its owner; chmod 600 it", .0.display())]
    InsecurePermissions(PathBuf),
    /// The cluster key file is malformed, or has no keys or too many.
    #[error(
        "{} must contain 1 to 16 keys, each a line of 64 hexadecimal digits; `viaduct key new` \
         generates one",
        .0.display()
    )]
    NotAKey(PathBuf),
    /// The node's key file is not a valid Ed25519 key.
    #[error(
        "{} is not an Ed25519 key; restore it, or remove it and have the other nodes forget this \
         one",
        .0.display()
    )]
    BadNodeKey(PathBuf),
    /// The kernel's random number generator failed.
    #[error("cannot get random bytes from the kernel")]
    NoRandomness,
}

pub(super) fn io_error(
    doing: &'static str,
    path: &Path,
) -> impl FnOnce(io::Error) -> IdentityError {
    let path = path.to_owned();
    move |error| IdentityError::Io { doing, path, error }
}

/// Returns `N` cryptographically secure random bytes.
///
/// # Errors
/// Returns [`IdentityError::NoRandomness`] if the kernel's generator fails.
pub fn random<const N: usize>() -> Result<[u8; N], IdentityError> {
    let mut bytes = [0; N];
    let filled = ring::rand::SecureRandom::fill(&SystemRandom::new(), &mut bytes);
    filled.map_err(|_| IdentityError::NoRandomness)?;
    Ok(bytes)
}

/// A node's signing key and its incarnation number, which increases with each start of the node.
#[derive(Debug)]
pub struct NodeIdentity {
    /// The key that signs the node's records.
    pub key: Ed25519KeyPair,
    /// A number that increases with each start of the node. It is never lower than the Unix time at
    /// startup, so it increases even if the state directory is lost.
    pub incarnation: u64,
}

/// The Unix time at which each prefix was first claimed, by VNI and prefix.
type ClaimTimestamps = BTreeMap<(u32, IpNet), u64>;

fn read_claims(path: &Path) -> ClaimTimestamps {
    let line = |line: &str| {
        let mut words = line.split(' ');
        let prefix = (words.next()?.parse().ok()?, words.next()?.parse().ok()?);
        let since: u64 = words.next()?.parse().ok()?;
        Some((prefix, since.min(MAX_SECONDS)))
    };
    let text = fs::read_to_string(path).unwrap_or_default();
    text.lines().filter_map(line).collect()
}

fn write_claims(path: &Path, claims: &ClaimTimestamps) -> Result<(), IdentityError> {
    let mut text = String::new();
    for ((vni, prefix), since) in claims {
        let _ = writeln!(text, "{vni} {prefix} {since}");
    }
    persist(path, text.as_bytes())
}

fn claims_file(directory: &Path, node: &str) -> PathBuf {
    directory.join(format!("{node}.claims"))
}

/// Returns the Unix time at which `node` first claimed each prefix in `wanted`, and persists the
/// result in the file `NODE.claims`.
///
/// A new prefix gets the current time, or inherits the timestamp of an earlier claim that contains
/// it. An older claim inside a wanted prefix is returned too, so that this part keeps its age.
/// A prefix with new addresses also creates the file `NODE.unchecked`.
///
/// # Errors
/// Fails if the directory cannot be created. A failed write is only logged, and the unsaved claims
/// count as new after the next start.
pub fn update_claim_timestamps(
    directory: &Path,
    node: &str,
    wanted: &[(u32, IpNet)],
) -> Result<BTreeMap<(u32, IpNet), u64>, IdentityError> {
    fs::create_dir_all(directory).map_err(io_error("make", directory))?;
    let path = claims_file(directory, node);
    let before = read_claims(&path);
    let now = unix_seconds().min(MAX_SECONDS);
    let inside = |(vni, prefix): &(u32, IpNet), (of, wide): &(u32, IpNet)| {
        vni == of && wide.contains(prefix)
    };
    let since = |key: &(u32, IpNet)| {
        let covering = before.iter().filter(|(old, _)| inside(key, old));
        before
            .get(key)
            .copied()
            .unwrap_or_else(|| covering.map(|(_, since)| *since).min().unwrap_or(now))
    };
    let mut claims: ClaimTimestamps = wanted.iter().map(|key| (*key, since(key))).collect();
    for (old, since) in &before {
        let mut around = wanted.iter().filter(|key| inside(old, key));
        if around.any(|key| claims.get(key).is_some_and(|wide| since < wide)) {
            claims.insert(*old, *since);
        }
    }
    let is_held = |key| before.keys().any(|old| inside(key, old));
    if !wanted
        .iter()
        .all(|key| before.contains_key(key) || is_held(key))
        && let Err(error) = unchecked::record(directory, node)
    {
        tracing::warn!("cannot persist that this node has a new prefix: {error}");
    }
    if claims != before
        && let Err(error) = write_claims(&path, &claims)
    {
        tracing::warn!("cannot persist the timestamps of this node's prefix claims: {error}");
    }
    Ok(claims)
}

/// Updates the timestamps of the prefix claims in the file `NODE.claims`. Each claim's timestamp is
/// raised to the value that `younger` holds for that claim, if that value is later.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn raise_claim_timestamps(
    directory: &Path,
    node: &str,
    younger: &BTreeMap<(u32, IpNet), u64>,
) -> Result<(), IdentityError> {
    let path = claims_file(directory, node);
    let mut claims = read_claims(&path);
    for (key, least) in younger {
        if let Some(since) = claims.get_mut(key) {
            *since = (*since).max(*least);
        }
    }
    write_claims(&path, &claims)
}

/// Returns the current Unix time in seconds.
pub fn unix_seconds() -> u64 {
    let clock = SystemTime::now().duration_since(UNIX_EPOCH);
    clock.map_or(0, |since| since.as_secs())
}

/// Loads an Ed25519 key from a PKCS#8 file. If the file is missing and `create` is set, generates
/// and stores a new key.
///
/// # Errors
/// Fails if the file cannot be read or created, or is not a valid key.
pub fn load_key(path: &Path, create: bool) -> Result<Ed25519KeyPair, IdentityError> {
    let document = match fs::read(path) {
        Ok(document) => document,
        Err(error) if create && error.kind() == io::ErrorKind::NotFound => {
            let made = Ed25519KeyPair::generate_pkcs8(&SystemRandom::new());
            let made = made.map_err(|_| IdentityError::NoRandomness)?;
            write_atomically(path, made.as_ref())?;
            made.as_ref().to_vec()
        }
        Err(error) => return Err(io_error("read the key", path)(error)),
    };
    let key = Ed25519KeyPair::from_pkcs8_maybe_unchecked(&document);
    key.map_err(|_| IdentityError::BadNodeKey(path.to_owned()))
}

/// Loads the signing key of `node` from `NODE.key`, or generates it if the file is missing.
///
/// # Errors
/// Fails if the directory cannot be written, or if the key is corrupt.
pub fn load_or_create_node_key(
    directory: &Path,
    node: &str,
) -> Result<Ed25519KeyPair, IdentityError> {
    fs::create_dir_all(directory).map_err(io_error("make", directory))?;
    load_key(&directory.join(format!("{node}.key")), true)
}

impl NodeIdentity {
    /// Checks whether a node's directory has usable cached records of other nodes.
    pub fn has_records(directory: &Path, node: &str) -> bool {
        let cached =
            crate::record_cache::read(&directory.join(format!("{node}.records")), unix_seconds());
        cached.is_ok_and(|it| !it.records.is_empty())
    }

    /// Loads or generates the node's signing key in `directory`. Also increases the node's
    /// incarnation number, which is stored there and grows with each start.
    ///
    /// # Errors
    /// Fails if the key cannot be read or created, or is corrupt.
    pub fn load_and_advance(directory: &Path, node: &str) -> Result<Self, IdentityError> {
        let key = load_or_create_node_key(directory, node)?;
        let path = directory.join(format!("{node}.incarnation"));
        let last = fs::read_to_string(&path).ok();
        let last = last.and_then(|text| text.trim().parse().ok());
        let incarnation = next_incarnation(last, unix_seconds());
        // If this write fails, the next start relies on the clock and on the peers' records.
        if let Err(error) = persist(&path, format!("{incarnation}\n").as_bytes()) {
            tracing::warn!("cannot persist this node's incarnation number: {error}");
        }
        Ok(Self { key, incarnation })
    }
}

/// Returns the incarnation number for a node that is starting. It is the higher of `last + 1` and
/// the Unix time `clock`.
///
/// The clock advances faster than a node restarts. It therefore suffices if `last` is lost, or is
/// so far ahead that peers would reject it. If peers have a higher incarnation, the node learns it
/// from them and continues from there.
fn next_incarnation(last: Option<u64>, clock: u64) -> u64 {
    let next = last.map_or(0, |last| last.saturating_add(1));
    if next > clock.saturating_add(MAX_JUMP) {
        return clock;
    }
    next.max(clock)
}

/// Replaces a file atomically. The new file has mode 0600.
pub(super) fn write_atomically(path: &Path, bytes: &[u8]) -> Result<(), IdentityError> {
    state_files::replace(path, bytes, 0o600).map_err(io_error("write", path))
}

/// Like [`write_atomically`], but a failed write is reported in the status, and repeated.
pub(super) fn persist(path: &Path, bytes: &[u8]) -> Result<(), IdentityError> {
    state_files::store(path, bytes, 0o600).map_err(io_error("write", path))
}

#[cfg(test)]
mod tests {
    use super::*;
    use ring::signature::KeyPair;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn a_claim_keeps_its_age() {
        let directory = tempfile::tempdir().expect("a directory");
        let prefix = |text: &str| (1, text.parse::<IpNet>().expect("one"));
        let (first, second) = (prefix("10.244.1.0/24"), prefix("fd00::/64"));
        let file = directory.path().join("a.claims");
        fs::write(&file, "1 10.244.1.0/24 7\n1 10.244.9.0/24 8\nx\n").expect("written");
        let claims =
            update_claim_timestamps(directory.path(), "a", &[first, second]).expect("kept");
        assert_eq!(claims[&first], 7);
        assert!(claims[&second] > 1_700_000_000);
        let again = update_claim_timestamps(directory.path(), "a", &[second]).expect("kept");
        assert_eq!(again[&second], claims[&second]);
        let later = update_claim_timestamps(directory.path(), "a", &[first]).expect("kept");
        assert!(later[&first] > 7, "given up and claimed anew");
    }

    #[test]
    fn claim_keeps_its_age_inside_a_wider_claim() {
        let directory = tempfile::tempdir().expect("a directory");
        let prefix = |text: &str| (1, text.parse::<IpNet>().expect("one"));
        let (small, wide) = (prefix("10.244.3.0/24"), prefix("10.244.0.0/21"));
        let file = directory.path().join("a.claims");
        fs::write(&file, "1 10.244.3.0/24 7\n").expect("written");
        let claim =
            |wanted| update_claim_timestamps(directory.path(), "a", &[wanted]).expect("kept");
        let claims = claim(wide);
        assert_eq!((claims.len(), claims[&small]), (2, 7));
        assert!(claims[&wide] > 1_700_000_000);
        assert_eq!(claim(wide), claims, "and so it stays");
        // Narrowing the claim again restores its original age.
        assert_eq!(claim(small), [(small, 7)].into());
        assert_eq!(
            claim(prefix("10.244.3.128/25"))[&prefix("10.244.3.128/25")],
            7
        );
        raise_claim_timestamps(
            directory.path(),
            "a",
            &[(prefix("10.244.3.128/25"), 9)].into(),
        )
        .expect("written");
        assert_eq!(
            claim(prefix("10.244.3.128/25"))[&prefix("10.244.3.128/25")],
            9
        );
    }

    #[test]
    fn incarnation_advances_despite_a_wrong_clock() {
        assert_eq!(next_incarnation(None, 5), 5);
        assert_eq!(next_incarnation(Some(5), 5), 6);
        assert_eq!(next_incarnation(Some(5), 90), 90);
        // The clock was set back.
        assert_eq!(next_incarnation(Some(1_000), 5), 1_001);
        assert_eq!(next_incarnation(Some(MAX_JUMP + 5), 5), 5);
        assert_eq!(next_incarnation(Some(u64::MAX), 5), 5);
    }

    #[test]
    fn restart_keeps_the_key_and_advances_the_incarnation() {
        let directory = tempfile::tempdir().expect("a directory");
        let state = directory.path().join("state");
        let first = NodeIdentity::load_and_advance(&state, "node-a").expect("made");
        let second = NodeIdentity::load_and_advance(&state, "node-a").expect("kept");
        assert_eq!(
            first.key.public_key().as_ref(),
            second.key.public_key().as_ref()
        );
        assert!(second.incarnation > first.incarnation);
        let other = NodeIdentity::load_and_advance(&state, "node-b").expect("made");
        assert_ne!(
            first.key.public_key().as_ref(),
            other.key.public_key().as_ref()
        );
        let mode = fs::metadata(state.join("node-a.key"))
            .expect("there")
            .permissions()
            .mode();
        assert_eq!(mode & 0o777, 0o600);
        // A corrupt incarnation file is ignored.
        for text in [u64::MAX.to_string(), "-1".to_owned(), String::new()] {
            fs::write(state.join("node-a.incarnation"), text).expect("written");
            let later = NodeIdentity::load_and_advance(&state, "node-a").expect("kept");
            assert!(later.incarnation.abs_diff(unix_seconds()) < 1000);
        }
        fs::write(state.join("node-a.key"), "x").expect("written");
        let error = NodeIdentity::load_and_advance(&state, "node-a")
            .expect_err("damaged")
            .to_string();
        assert!(
            error.contains("node-a.key is not an Ed25519 key"),
            "{error}"
        );
    }
}
