//! The server's side of the handshake: checks a client's messages, regions and rings.

use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use super::leases::Leases;
use super::message::Message;
use super::region::Region;
use super::ring::{COOKIE, MAX_LOG2_SIZE, Ring};

const MAX_REGIONS: u16 = 8;
const MAX_RINGS: u16 = 16;
/// One connection may use this fraction of the node's budget.
const BUDGET_SHARES: u64 = 4;
/// One connection's lease tables may use this fraction of the free budget.
const LEASE_SHARES: u64 = 8;

pub(super) const HELLO: Message = Message::Hello {
    max_region: MAX_REGIONS - 1,
    max_ring: MAX_RINGS - 1,
    max_log2_size: MAX_LOG2_SIZE,
};

/// The end of a connection: the label of its counter, and a message for the user.
#[derive(Debug)]
pub(super) struct Disconnect(pub(super) &'static str, pub(super) String);

impl Disconnect {
    pub(super) fn new(label: &'static str, text: impl std::fmt::Display) -> Self {
        Self(label, text.to_string())
    }
}

/// The bytes of all clients' regions and lease tables. The agent is charged for each shared page
/// that it touches first.
#[derive(Debug)]
pub(super) struct Budget {
    pub(super) limit: u64,
    pub(super) used: AtomicU64,
}

/// One connection's state. It holds its part of the budget until it is dropped.
pub(super) struct Handshake<'a> {
    budget: &'a Budget,
    pub(super) region_bytes: u64,
    lease_bytes: u64,
    pub(super) client: Option<String>,
    regions: Vec<Region>,
    /// The regions, once a ring has been added.
    shared: Option<Arc<[Region]>>,
    pub(super) from_client: Vec<(Ring, OwnedFd)>,
    pub(super) to_client: Vec<(Ring, OwnedFd)>,
}

impl<'a> Handshake<'a> {
    pub(super) const fn new(budget: &'a Budget) -> Self {
        Self {
            budget,
            region_bytes: 0,
            lease_bytes: 0,
            client: None,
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
                    mode: 0,
                    name,
                },
                _,
                false,
            ) => self.client = Some(name),
            (Message::Init { .. }, _, false) => {
                return Err(Disconnect::new(
                    "bad-message",
                    "only version 2.0 in Ethernet mode is supported",
                ));
            }
            (Message::AddRegion { index, size }, Some(file), true) if self.shared.is_none() => {
                self.add_region(index, size, &file)?;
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
        let (Budget { limit, used }, tables, mut slots) = (self.budget, tables as u64, 0);
        let _ = used.fetch_update(Relaxed, Relaxed, |it| {
            slots = Leases::slots_within((limit - it) / LEASE_SHARES / tables);
            self.lease_bytes = tables * u64::from(slots) * Leases::SLOT_BYTES;
            Some(it + self.lease_bytes)
        });
        slots
    }

    fn add_region(&mut self, index: u16, size: u64, file: &OwnedFd) -> Result<(), Disconnect> {
        if index >= MAX_REGIONS || usize::from(index) != self.regions.len() {
            return Err(Disconnect::new(
                "bad-region",
                "too many regions, or not in order",
            ));
        }
        let Budget { limit, used } = self.budget;
        if size > limit / BUDGET_SHARES - self.region_bytes {
            return Err(Disconnect::new(
                "over-budget",
                "the regions exceed a quarter of memif.memory_mb",
            ));
        }
        // A client leaves as much as it takes, so a few large ones cannot shut out the small ones.
        used.fetch_update(Relaxed, Relaxed, |it| {
            Some(it + size).filter(|it| it + self.region_bytes + size <= *limit)
        })
        .map_err(|_| {
            Disconnect::new(
                "over-budget",
                "the regions exceed half of the free memif.memory_mb",
            )
        })?;
        self.region_bytes += size;
        let region = Region::map(file.as_fd(), size);
        self.regions
            .push(region.map_err(|e| Disconnect::new("bad-region", e))?);
        Ok(())
    }
}

impl Drop for Handshake<'_> {
    fn drop(&mut self) {
        self.shared
            .as_deref()
            .unwrap_or_default()
            .iter()
            .for_each(Region::discard);
        self.budget
            .used
            .fetch_sub(self.region_bytes + self.lease_bytes, Relaxed);
    }
}
