//! The bodies of calls between peers. Those whose shape has changed in openraft have a type of their own here, so that
//! different builds keep understanding each other.

use std::io;

use bytes::Bytes;
use openraft::raft::{AppendError, AppendResult, VoteRequest};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::types::{LogId, Types, Vote};

pub(crate) fn encode<T: Serialize>(message: &T) -> io::Result<Bytes> {
    postcard::to_stdvec(message).map(Bytes::from).map_err(io::Error::other)
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    postcard::from_bytes(bytes).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error.to_string()))
}

/// A follower's reply to an append. The order of the variants is the format.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum AppendReply {
    Success,
    /// The follower accepted the entries up to this one. No build sends it.
    PartialSuccess(Option<LogId>),
    Conflict,
    HigherVote(Vote),
}

impl From<AppendResult<Types>> for AppendReply {
    fn from(result: AppendResult<Types>) -> Self {
        match result {
            Ok(_) => Self::Success,
            Err(AppendError::Conflict { log_id: _, hint: _ }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }
}

impl AppendReply {
    /// The result of the append of the entries after `prev` up to `last`.
    pub(crate) fn into_result(self, prev: Option<LogId>, last: Option<LogId>) -> io::Result<AppendResult<Types>> {
        Ok(match self {
            Self::Success => Ok(last),
            Self::PartialSuccess(matched) => Ok(matched),
            Self::Conflict => {
                let log_id =
                    prev.ok_or_else(|| io::Error::other("the peer reports a conflict before the first entry"))?;
                Err(AppendError::Conflict { log_id, hint: None })
            }
            Self::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        })
    }
}

/// A request for a vote or pre-vote.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct VoteCall {
    vote: Vote,
    last_log_id: Option<LogId>,
    /// Whether a leader ordered this election, which overrides that leader's lease.
    is_transfer: bool,
}

impl From<&VoteRequest<Types>> for VoteCall {
    fn from(request: &VoteRequest<Types>) -> Self {
        let VoteRequest { vote, last_log_id, leadership_transfer_from } = *request;
        Self { vote, last_log_id, is_transfer: leadership_transfer_from.is_some() }
    }
}

impl VoteCall {
    /// The request for a voter whose vote is `own`.
    ///
    /// openraft needs the vote of the leader that ordered a transfer, but the call has only a flag. The chosen
    /// successor campaigns in the term after that leader's, and a term has one leader. So if this voter follows an
    /// elected leader of the term just before the candidate's, `own` is the vote that openraft needs.
    pub(crate) fn into_request(self, own: Vote) -> VoteRequest<Types> {
        let precedes = own.is_committed() && own.leader_id.term.checked_add(1) == Some(self.vote.leader_id.term);
        let leadership_transfer_from = if self.is_transfer && precedes { Some(own) } else { None };
        VoteRequest { vote: self.vote, last_log_id: self.last_log_id, leadership_transfer_from }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};
    use std::fmt::Debug;

    use openraft::raft::{
        AppendEntriesRequest, SnapshotResponse, TransferLeaderError, TransferLeaderRequest, TransferLeaderResponse,
        VoteResponse,
    };
    use openraft::{BasicNode, EntryPayload, Membership};

    use super::*;
    use crate::types::{Command, Entry, log_id};

    /// Checks that a message round-trips, and returns its encoding in hex.
    fn encoded_hex<T: Serialize + DeserializeOwned + Debug>(message: &T) -> String {
        let bytes = encode(message).unwrap();
        let read: T = decode(&bytes).unwrap();
        assert_eq!(format!("{read:?}"), format!("{message:?}"));
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    /// Different builds exchange these messages during a rolling upgrade.
    #[test]
    fn messages_between_nodes_keep_their_bytes() {
        let vote = Vote::new_committed(7, 2);
        let nodes = BTreeMap::from([1, 2, 300].map(|id| (id, BasicNode::new(format!("host-{id}:7001")))));
        let joint = vec![BTreeSet::from([1, 2]), BTreeSet::from([2, 300])];
        let members = Membership::new(joint, nodes).unwrap();
        let payloads = [
            EntryPayload::Blank,
            EntryPayload::Normal(Command(Bytes::from_static(b"\x00command"))),
            EntryPayload::Membership(members),
        ];
        let entries = (1000..).zip(payloads).map(|(index, payload)| Entry { log_id: log_id(7, index), payload });
        let last = Some(log_id(6, 999));
        let append = AppendEntriesRequest::<Types> {
            vote,
            prev_log_id: last,
            entries: entries.collect(),
            leader_commit: Some(log_id(6, 998)),
        };
        assert_eq!(
            encoded_hex(&append),
            "070102010106e7070307e8070007e907010800636f6d6d616e6407ea0702020201020202ac0203010b686f73742d313a37303031\
             020b686f73742d323a37303031ac020d686f73742d3330303a373030310106e607"
        );
        let answers = [
            (AppendReply::Success, "00"),
            (AppendReply::PartialSuccess(last), "010106e707"),
            (AppendReply::Conflict, "02"),
            (AppendReply::HigherVote(vote), "0307010201"),
        ];
        for (answer, bytes) in answers {
            assert_eq!(encoded_hex(&answer), bytes);
        }
        let mut request = VoteRequest::<Types>::new(Vote::new(8, 1), last);
        assert_eq!(encoded_hex(&VoteCall::from(&request)), "080101000106e70700");
        request.leadership_transfer_from = Some(vote);
        assert_eq!(encoded_hex(&VoteCall::from(&request)), "080101000106e70701");
        assert_eq!(encoded_hex(&VoteResponse::<Types>::new(vote, last, false)), "07010201000106e707");
        assert_eq!(encoded_hex(&TransferLeaderRequest::<Types>::new(vote, 300, last)), "07010201ac020106e707");
        let refused = TransferLeaderError::VoteChanged { expected: vote, actual: Vote::new(8, 1) };
        let late = TransferLeaderError::LogNotFlushed { expected: last, actual: None };
        for (answer, bytes) in [(Ok(()), "00"), (Err(refused), "01000701020108010100"), (Err(late), "01010106e70700")] {
            assert_eq!(encoded_hex::<TransferLeaderResponse<Types>>(&answer), bytes);
        }
        assert_eq!(encoded_hex(&SnapshotResponse::<Types> { vote }), "07010201");
    }

    #[test]
    fn only_the_leader_of_the_previous_term_can_have_ordered_a_transfer() {
        let ordered_by = |is_transfer, own| {
            VoteCall { vote: Vote::new(8, 1), last_log_id: None, is_transfer }
                .into_request(own)
                .leadership_transfer_from
        };
        let leader = Vote::new_committed(7, 2);
        assert_eq!(ordered_by(true, leader), Some(leader));
        assert_eq!(ordered_by(false, leader), None);
        for other in [Vote::new_committed(6, 2), Vote::new_committed(8, 2), Vote::new(7, 2)] {
            assert_eq!(ordered_by(true, other), None, "{other}");
        }
    }
}
