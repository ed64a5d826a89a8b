//! A memif client, for the packet generator and for tests.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::time::Duration;

use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};
use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, memfd_create};
use socket2::{Domain, SockAddr, Socket, Type};

use super::message::Message;
use super::region::Region;
use super::ring::{COOKIE, MAX_LOG2_SIZE, Ring};

const TIMEOUT: Duration = Duration::from_secs(10);

/// The layout of a client's memory.
#[derive(Clone, Debug)]
pub struct ClientOptions {
    /// The number of rings in each direction.
    pub queues: u16,
    /// The base-2 logarithm of a ring's slots.
    pub log2_ring_size: u8,
    /// The bytes of each buffer. A longer packet is chained.
    pub buffer_size: u32,
}

impl Default for ClientOptions {
    fn default() -> Self {
        Self {
            queues: 1,
            log2_ring_size: 10,
            buffer_size: 2048,
        }
    }
}

/// A connection to a memif server. Its one region starts with the rings, those to the server first.
#[derive(Debug)]
pub struct Client {
    socket: Socket,
    memory: File,
    /// Each ring, with the offset of its buffers.
    rings: Vec<(Ring, u32)>,
    interrupts: Vec<File>,
    queues: usize,
    buffer_size: u32,
}

pub(super) fn sealed_memory(size: u64) -> io::Result<File> {
    let file = File::from(memfd_create(
        "memif",
        MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING,
    )?);
    file.set_len(size)?;
    fcntl_add_seals(&file, SealFlags::SHRINK)?;
    Ok(file)
}

impl Client {
    /// Connects to a path, or to the abstract socket `@NAME` in this thread's network namespace.
    ///
    /// # Errors
    /// Fails if nothing listens there, or with the server's reason if it refuses.
    pub fn connect(address: &str, options: &ClientOptions) -> io::Result<Self> {
        let &ClientOptions {
            queues,
            log2_ring_size: log2_size,
            buffer_size,
        } = options;
        let invalid = || io::Error::other("the rings or buffers have an invalid size");
        if log2_size > MAX_LOG2_SIZE || buffer_size == 0 {
            return Err(invalid());
        }
        let (count, ring_bytes) = (2 * u32::from(queues), Ring::bytes(log2_size));
        let size =
            u64::from(count) * (u64::from(ring_bytes) + (u64::from(buffer_size) << log2_size));
        u32::try_from(size).map_err(|_| invalid())?;
        let socket = Socket::new(Domain::UNIX, Type::SEQPACKET, None)?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        let name = address.strip_prefix('@').map(|it| format!("\0{it}"));
        socket.connect(&SockAddr::unix(name.as_deref().unwrap_or(address))?)?;
        let receive = || match Message::receive(&socket)?.0 {
            Message::Disconnect(reason) => Err(io::Error::other(reason)),
            _ => Ok(()),
        };
        let request = |message: Message, file: Option<BorrowedFd<'_>>| {
            message.send(&socket, file).and_then(|()| receive())
        };
        receive()?;
        let name = "viaduct pktgen".into();
        request(
            Message::Init {
                version: Message::VERSION,
                mode: 0,
                name,
            },
            None,
        )?;
        let memory = sealed_memory(size)?;
        let regions: Arc<[Region]> = Arc::new([Region::map(memory.as_fd(), size)?]);
        request(Message::AddRegion { index: 0, size }, Some(memory.as_fd()))?;
        let (mut rings, mut interrupts) = (Vec::new(), Vec::new());
        for (number, index) in (0..count).zip((0..queues).cycle()) {
            let (from_client, offset) = (number < count / 2, number * ring_bytes);
            let ring = Ring::new(&regions, 0, offset, log2_size).ok_or_else(invalid)?;
            ring.header().cookie.store(COOKIE, Relaxed);
            let interrupt = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
            request(
                Message::AddRing {
                    from_client,
                    index,
                    region: 0,
                    offset,
                    log2_size,
                },
                Some(interrupt.as_fd()),
            )?;
            rings.push((
                ring,
                count * ring_bytes + number * (buffer_size << log2_size),
            ));
            interrupts.push(interrupt.into());
        }
        request(Message::Connect, None)?;
        let queues = usize::from(queues);
        for (ring, buffers) in &rings[queues..] {
            ring.set_interrupts(false);
            (0..ring.size()).for_each(|slot| ring.assign_buffer(slot, *buffers, buffer_size));
            ring.header().head.store(ring.size(), Release);
        }
        Ok(Self {
            socket,
            memory,
            rings,
            interrupts,
            queues,
            buffer_size,
        })
    }

    /// Queues a frame for the next [`flush`](Self::flush). Returns false if the ring is full.
    #[inline]
    pub fn send(&mut self, queue: usize, frame: &[u8]) -> bool {
        let (ring, buffers) = &mut self.rings[..self.queues][queue];
        if usize::from(ring.available()) * (self.buffer_size as usize) <= frame.len() {
            let limit = ring.header().tail.load(Acquire).wrapping_add(ring.size());
            while ring.limit != limit {
                ring.assign_buffer(ring.limit, *buffers, self.buffer_size);
                ring.limit = ring.limit.wrapping_add(1);
            }
        }
        ring.write(frame).is_ok()
    }

    /// Takes the next frame, copies what fits, and returns its whole length.
    #[inline]
    pub fn receive(&mut self, queue: usize, buffer: &mut [u8]) -> Option<usize> {
        let (ring, buffers) = &mut self.rings[self.queues + queue];
        if ring.available() == 0 {
            ring.limit = ring.header().tail.load(Acquire);
        }
        let len = ring.read(buffer)?;
        // The other buffers of a chain are full, so their lengths are unchanged.
        ring.assign_buffer(ring.next.wrapping_sub(1), *buffers, self.buffer_size);
        Some(len)
    }

    /// Passes the queued frames, and the buffers of the received ones, to the server.
    pub fn flush(&mut self) {
        for (number, ((ring, _), mut interrupt)) in
            self.rings.iter_mut().zip(&self.interrupts).enumerate()
        {
            if ring.has_advanced() {
                let empty = if number < self.queues { 0 } else { ring.size() };
                ring.header()
                    .head
                    .store(ring.next.wrapping_add(empty), Release);
                if number < self.queues && ring.wants_interrupt() {
                    let _ = interrupt.write_all(&1u64.to_ne_bytes());
                }
            }
        }
    }

    /// Sleeps until a frame arrives, or for `timeout`.
    pub fn wait(&mut self, timeout: Duration) {
        let rings = || self.rings[self.queues..].iter().map(|it| &it.0);
        let mut files = Vec::new();
        for (ring, mut interrupt) in rings().zip(&self.interrupts[self.queues..]) {
            let _ = interrupt.read_exact(&mut [0; 8]);
            ring.set_interrupts(true);
            files.push(PollFd::new(interrupt, PollFlags::IN));
        }
        if rings().all(|it| it.header().tail.load(Acquire) == it.next) {
            let _ = poll(&mut files, timeout.try_into().ok().as_ref());
        }
        rings().for_each(|it| it.set_interrupts(false));
    }

    /// Returns whether the server still holds the connection.
    pub fn is_connected(&self) -> bool {
        poll(
            &mut [PollFd::new(&self.socket, PollFlags::IN)],
            Some(&Timespec::default()),
        ) != Ok(1)
    }

    /// Returns the region's memfd.
    pub const fn memory(&self) -> &File {
        &self.memory
    }

    /// Returns the eventfds, in the order of the rings.
    pub fn interrupts(&self) -> &[File] {
        &self.interrupts
    }
}
