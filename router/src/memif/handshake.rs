//! The server's side of the handshake: checks a client's messages, regions and rings.

use std::fmt::Display;
use std::io::ErrorKind;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use super::budget::Budget;
use super::message::Message;
use super::region::Region;
use super::ring::{COOKIE, MAX_LOG2_SIZE, MAX_RINGS, Ring};

const MAX_REGIONS: u16 = 8;

pub(super) const HELLO: Message = Message::Hello {
    max_region: MAX_REGIONS - 1,
    max_ring: MAX_RINGS - 1,
    max_log2_size: MAX_LOG2_SIZE,
};

/// The end of a connection: the label of its counter, and a message for the user.
#[derive(Debug)]
pub(super) struct Disconnect(pub(super) &'static str, pub(super) String);

impl Disconnect {
    pub(super) fn new(label: &'static str, text: impl Display) -> Self {
        Self(label, text.to_string())
    }
}

/// One connection's state. It holds its part of the budget until it is dropped.
pub(super) struct Handshake<'a> {
    budget: &'a Budget,
    /// The pod's network namespace.
    pod: &'a Path,
    pub(super) region_bytes: u64,
    lease_bytes: u64,
    pub(super) client: Option<String>,
    pub(super) is_ip_mode: bool,
    /// The regions' files, each with its key in the budget.
    files: Vec<(i32, OwnedFd)>,
    regions: Vec<Region>,
    /// The regions, once a ring has been added.
    shared: Option<Arc<[Region]>>,
    pub(super) from_client: Vec<(Ring, OwnedFd)>,
    pub(super) to_client: Vec<(Ring, OwnedFd)>,
}

impl<'a> Handshake<'a> {
    pub(super) const fn new(budget: &'a Budget, pod: &'a Path) -> Self {
        Self {
            budget,
            pod,
            region_bytes: 0,
            lease_bytes: 0,
            client: None,
            is_ip_mode: false,
            files: Vec::new(),
            regions: Vec::new(),
            shared: None,
            from_client: Vec::new(),
            to_client: Vec::new(),
        }
    }

    /// Handles a message, and returns whether it completes the handshake.
    pub(super) fn handle(
        &mut self,
        message: Message,
        file: Option<OwnedFd>,
    ) -> Result<bool, Disconnect> {
        let bad_ring = |text| Disconnect::new("bad-ring", text);
        match (message, file, self.client.is_some()) {
            (Message::Disconnect(reason), ..) => return Err(Disconnect("closed", reason)),
            (
                Message::Init {
                    version: Message::VERSION,
                    mode: mode @ (0 | 1),
                    name,
                },
                _,
                false,
            ) => (self.client, self.is_ip_mode) = (Some(name), mode == 1),
            (Message::Init { .. }, _, false) => {
                return Err(Disconnect::new(
                    "bad-message",
                    "only version 2.0 in Ethernet or IP mode is supported",
                ));
            }
            (Message::AddRegion { index, size }, Some(file), true) if self.shared.is_none() => {
                self.add_region(index, size, file)?;
            }
            (
                Message::AddRing {
                    from_client,
                    index,
                    region,
                    offset,
                    log2_size,
                },
                Some(file),
                true,
            ) => {
                let regions = self
                    .shared
                    .get_or_insert_with(|| self.regions.drain(..).collect());
                let rings = if from_client {
                    &mut self.from_client
                } else {
                    &mut self.to_client
                };
                if index >= MAX_RINGS || usize::from(index) != rings.len() {
                    return Err(bad_ring("too many rings, or not in order"));
                }
                let ring = Ring::new(regions, region, offset, log2_size);
                let ring =
                    ring.ok_or_else(|| bad_ring("a ring is too large, or outside its region"))?;
                rings.push((ring, file));
            }
            (Message::Connect, _, true) => {
                let has_cookie = |it: &(Ring, _)| it.0.header().cookie.load(Relaxed) == COOKIE;
                let is_valid = |rings: &[_]| !rings.is_empty() && rings.iter().all(has_cookie);
                return (is_valid(&self.from_client) && is_valid(&self.to_client))
                    .then_some(true)
                    .ok_or_else(|| bad_ring("a ring is missing, or lacks the cookie"));
            }
            _ => {
                return Err(Disconnect::new(
                    "bad-message",
                    "a message is out of order, or lacks its file",
                ));
            }
        }
        Ok(false)
    }

    /// Charges the budget for `tables` lease tables, and returns the number of slots in each.
    pub(super) fn reserve_leases(&mut self, tables: usize) -> u16 {
        let slots;
        (slots, self.lease_bytes) = self.budget.reserve_leases(tables as u64);
        slots
    }

    fn add_region(&mut self, index: u16, size: u64, file: OwnedFd) -> Result<(), Disconnect> {
        let advice = advice(self.client.as_deref().unwrap_or_default(), index);
        let refuse = |label, cause: &dyn Display| Disconnect(label, format!("{cause}{advice}"));
        if index >= MAX_REGIONS || usize::from(index) != self.regions.len() {
            return Err(refuse("bad-region", &"too many regions, or not in order"));
        }
        let region = Region::map(file.as_fd(), size);
        let region = region.map_err(|e| refuse("bad-region", &e))?;
        let charged = self.budget.charge(self.pod, file.as_fd(), size);
        let key = charged.map_err(|e| match e.kind() {
            ErrorKind::QuotaExceeded => refuse("over-budget", &e),
            _ => Disconnect::new(
                "set-up-failed",
                format!("cannot watch a region (see the sysctls fs.inotify.*): {e}"),
            ),
        })?;
        self.files.push((key, file));
        self.region_bytes += size;
        self.regions.push(region);
        Ok(())
    }
}

/// Names the client's own setting that avoids a refused region. In zero-copy mode, the regions
/// after the first are its buffer pools. With the cause, the text must fit a message's 95 bytes.
fn advice(client: &str, region: u16) -> &'static str {
    match (client.split(' ').next(), region) {
        (Some("VPP"), 0) => "; reduce ring-size or the queues",
        (Some("VPP"), _) => "; set no-zero-copy",
        (Some("DPDK"), 0) => "; reduce rsize or the queues",
        (Some("DPDK"), _) => "; set zero-copy=no",
        _ => "",
    }
}

impl Drop for Handshake<'_> {
    fn drop(&mut self) {
        for (key, file) in &self.files {
            self.budget.release_region(*key, file.as_fd());
        }
        self.budget.release_leases(self.lease_bytes);
    }
}
