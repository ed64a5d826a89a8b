//! Single-hop BFD in asynchronous mode (RFC 5880 and 5881), without echo or authentication.
//!
//! Start at [`Session`], which has no I/O. The speaker runs one for each peer with a [`Profile`].
//!
//! A session survives a planned restart. The exiting agent raises its transmit interval until the
//! router's detection time covers the restart. The next agent listens before it transmits, and
//! resumes the session from the router's packet. AdminDown cannot do this job, because BIRD 2.0
//! and FRR 8.4 treat it as a failure, against RFC 5882 section 3.2. For the same reason, a session
//! whose profile is removed stays up as [`Profile::DORMANT`] until the router ends it.

pub(crate) mod driver;
mod packet;
mod session;
mod socket;

pub use packet::{Intervals, Packet, State};
pub use session::{Profile, Session, Status};
