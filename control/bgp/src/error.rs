//! The reasons why a session ends, in an operator's words.

use std::fmt;

use crate::peer::Peer;

/// The error code and subcode of a NOTIFICATION (RFC 4271 section 4.5).
pub(crate) type Code = [u8; 2];

pub(crate) const NOT_SYNCHRONIZED: Code = [1, 1];
pub(crate) const BAD_LENGTH: Code = [1, 2];
pub(crate) const BAD_TYPE: Code = [1, 3];
pub(crate) const MALFORMED_OPEN: Code = [2, 0];
pub(crate) const BAD_VERSION: Code = [2, 1];
pub(crate) const BAD_PEER_AS: Code = [2, 2];
pub(crate) const BAD_IDENTIFIER: Code = [2, 3];
pub(crate) const UNSUPPORTED_PARAMETER: Code = [2, 4];
pub(crate) const BAD_HOLD_TIME: Code = [2, 6];
pub(crate) const UNSUPPORTED_CAPABILITY: Code = [2, 7];
pub(crate) const MALFORMED_UPDATE: Code = [3, 1];
pub(crate) const HOLD_TIMER_EXPIRED: Code = [4, 0];
pub(crate) const UNEXPECTED_MESSAGE: Code = [5, 0];
pub(crate) const PEER_DECONFIGURED: Code = [6, 3];
/// Wraps another code, and ends a graceful restart (RFC 8538).
pub(crate) const HARD_RESET: Code = [6, 9];
pub(crate) const SEND_HOLD_TIMER_EXPIRED: Code = [8, 0];

/// The reason why a session ended or could not start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionError {
    text: String,
    /// The code of the NOTIFICATION that either side sent, or `None` if the connection failed.
    pub(crate) code: Option<Code>,
    /// The body of the NOTIFICATION to send, if any.
    pub(crate) reply: Option<Vec<u8>>,
}

impl SessionError {
    /// A failure of the TCP connection.
    pub(crate) fn transport(text: impl Into<String>) -> Self {
        Self {
            text: text.into(),
            code: None,
            reply: None,
        }
    }

    /// An error that this node reports to the peer, with the NOTIFICATION's `data`.
    pub(crate) fn detected(code: Code, data: &[u8], text: impl Into<String>) -> Self {
        Self {
            text: text.into(),
            code: Some(code),
            reply: Some([&code, data].concat()),
        }
    }

    /// A NOTIFICATION from the peer. Its data is left out, because it can be any text.
    pub(crate) fn received(code: Code, peer: &Peer) -> Self {
        let what = match code {
            BAD_PEER_AS => &format!("expects another AS than `my_asn` {}", peer.local_asn),
            BAD_IDENTIFIER => &format!("rejects the `router_id` {}", peer.identifier()),
            BAD_HOLD_TIME => &format!("rejects the `hold_time_s` {}", peer.hold_time),
            UNSUPPORTED_CAPABILITY => {
                "requires an address family or capability that is not offered"
            }
            [2, _] => "rejects this node's OPEN",
            [3, _] => "rejects a route",
            [4, _] => "received nothing within the hold time",
            [6, 1] => "has reached its prefix limit for this node",
            [6, 2] => "shut the session down",
            PEER_DECONFIGURED | [6, 5] => "does not accept this node as a neighbor",
            [6, 6] => "was reconfigured",
            [6, 7] => "has another session with this address; set another `source_address`",
            [6, 10] => "lost the BFD session",
            [6, _] => "reset the session",
            _ => "reports a protocol error",
        };
        Self {
            text: format!("the peer {what} (NOTIFICATION {}/{})", code[0], code[1]),
            code: Some(code),
            reply: None,
        }
    }

    /// The values of [`reason`](Self::reason).
    pub const REASONS: [&str; 5] = ["connection", "wrong-as", "hold-timer", "cease", "protocol"];

    /// Returns the class of the error, for a metric's label.
    pub fn reason(&self) -> &'static str {
        let [connection, wrong_as, hold_timer, cease, protocol] = Self::REASONS;
        match self.code {
            None => connection,
            Some(BAD_PEER_AS) => wrong_as,
            Some(HOLD_TIMER_EXPIRED | SEND_HOLD_TIMER_EXPIRED) => hold_timer,
            Some([6, _]) => cease,
            Some(_) => protocol,
        }
    }
}

impl fmt::Display for SessionError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl std::error::Error for SessionError {}
