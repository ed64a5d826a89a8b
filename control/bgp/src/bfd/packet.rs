//! The BFD control packet (RFC 5880 section 4.1).

const VERSION: u8 = 1;
const LENGTH: u8 = 24;

const POLL: u8 = 0x20;
const FINAL: u8 = 0x10;
const AUTHENTICATION: u8 = 0x04;
const DEMAND: u8 = 0x02;
const MULTIPOINT: u8 = 0x01;

/// The state of one side of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// Turned off, which implies nothing about the path.
    AdminDown,
    /// New or failed.
    Down,
    /// Receiving from a peer that is still down.
    Init,
    /// Working in both directions.
    Up,
}

/// The intervals that one side advertises, in microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Intervals {
    /// The Desired Min TX Interval.
    pub transmit: u32,
    /// The Required Min RX Interval. Zero requests no periodic packets.
    pub receive: u32,
}

/// A control packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Packet {
    /// The reason for the sender's last change of state.
    pub diagnostic: u8,
    /// The sender's state.
    pub state: State,
    /// Whether the sender requests a reply.
    pub is_poll: bool,
    /// Whether this is the reply to a poll.
    pub is_final: bool,
    /// Whether the sender is in demand mode, and so wants no periodic packets.
    pub is_demand: bool,
    /// The number of the sender's packets that may be lost in a row.
    pub detect_multiplier: u8,
    /// The sender's identifier of the session.
    pub my_discriminator: u32,
    /// The receiver's identifier of the session, or 0 if it is unknown.
    pub your_discriminator: u32,
    /// The sender's intervals.
    pub intervals: Intervals,
}

impl Packet {
    /// Parses a UDP payload.
    ///
    /// # Errors
    /// Returns why the packet must be discarded (section 6.8.6).
    pub fn parse(bytes: &[u8]) -> Result<Self, &'static str> {
        const MALFORMED: &str = "the peer sent a malformed packet";
        let &[header, mine, yours, transmit, receive, _echo, ..] = bytes.as_chunks::<4>().0 else {
            return Err(MALFORMED);
        };
        let [first, flags, detect_multiplier, length] = header;
        let packet = Self {
            diagnostic: first & 0x1f,
            state: [State::AdminDown, State::Down, State::Init, State::Up][usize::from(flags >> 6)],
            is_poll: flags & POLL != 0,
            is_final: flags & FINAL != 0,
            is_demand: flags & DEMAND != 0,
            detect_multiplier,
            my_discriminator: u32::from_be_bytes(mine),
            your_discriminator: u32::from_be_bytes(yours),
            intervals: Intervals {
                transmit: u32::from_be_bytes(transmit),
                receive: u32::from_be_bytes(receive),
            },
        };
        if first >> 5 != VERSION
            || length < LENGTH
            || usize::from(length) > bytes.len()
            || detect_multiplier == 0
            || flags & MULTIPOINT != 0
            || packet.my_discriminator == 0
            || (packet.your_discriminator == 0 && matches!(packet.state, State::Init | State::Up))
        {
            return Err(MALFORMED);
        }
        if flags & AUTHENTICATION != 0 {
            return Err("the peer uses BFD authentication, which Viaduct does not support");
        }
        Ok(packet)
    }

    /// Returns the UDP payload. It requests no echo packets.
    pub fn to_bytes(self) -> Vec<u8> {
        let flags = ((self.state as u8) << 6)
            | (u8::from(self.is_poll) * POLL)
            | (u8::from(self.is_final) * FINAL)
            | (u8::from(self.is_demand) * DEMAND);
        let first = (VERSION << 5) | self.diagnostic;
        let words = [
            [first, flags, self.detect_multiplier, LENGTH],
            self.my_discriminator.to_be_bytes(),
            self.your_discriminator.to_be_bytes(),
            self.intervals.transmit.to_be_bytes(),
            self.intervals.receive.to_be_bytes(),
            [0; 4],
        ];
        words.concat()
    }
}
