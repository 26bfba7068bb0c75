//! Wire format of foca messages and member lists: bincode with size limits.
//!
//! This is the only gossip module that uses bincode. Invariant: for any input, decoding either
//! fails or returns a value of bounded size.

use bincode::config::{Configuration, Limit, LittleEndian, Varint, standard};
use bytes::{Buf, BufMut};
use foca::{Header, Member};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::identity::Identity;

/// Size limit for one encoded item, such as a header or a member. Valid items never reach this
/// limit, because a datagram payload is at most 1350 bytes.
const ITEM_BYTES_MAX: usize = 2048;
/// Maximum size of an encoded member list: 10,000 members of about 100 bytes each.
const LIST_BYTES_MAX: usize = 1 << 20;
/// Size limit for a decoded member list. Bincode applies its limit to the decoded size, which can
/// be eight times the encoded size: a one-byte varint can decode to a `u64`.
const LIST_DECODED_MAX: usize = 8 * LIST_BYTES_MAX;

const ITEM: Configuration<LittleEndian, Varint, Limit<ITEM_BYTES_MAX>> =
    standard().with_limit::<ITEM_BYTES_MAX>();
const LIST: Configuration<LittleEndian, Varint, Limit<LIST_DECODED_MAX>> =
    standard().with_limit::<LIST_DECODED_MAX>();

/// An error encoding or decoding a gossip message.
#[derive(Debug, thiserror::Error)]
pub enum CodecError {
    /// The bytes do not encode a value of the expected type.
    #[error("failed to decode: {0}")]
    Decode(#[from] bincode::error::DecodeError),
    /// The value could not be encoded.
    #[error("failed to encode: {0}")]
    Encode(#[from] bincode::error::EncodeError),
    /// The member list exceeds the size limit.
    #[error("member list too large: {0} bytes (limit {LIST_BYTES_MAX})")]
    TooLarge(usize),
    /// The item does not fit in the datagram. Nothing was written.
    #[error(
        "encoded item does not fit in the datagram ({bytes} bytes needed, {available} available)"
    )]
    BufferFull {
        /// The size of the item, in bytes.
        bytes: usize,
        /// The space left in the datagram, in bytes.
        available: usize,
    },
}

/// The codec used by foca. It encodes into a scratch buffer first, so that the datagram is left
/// unchanged if an item does not fit.
#[derive(Debug, Default)]
pub(super) struct BincodeCodec {
    scratch: Vec<u8>,
}

impl BincodeCodec {
    fn encode(&mut self, item: &impl Serialize, mut buf: impl BufMut) -> Result<(), CodecError> {
        self.scratch.clear();
        bincode::serde::encode_into_std_write(item, &mut self.scratch, ITEM)?;
        let (bytes, available) = (self.scratch.len(), buf.remaining_mut());
        if bytes > available {
            return Err(CodecError::BufferFull { bytes, available });
        }
        buf.put_slice(&self.scratch);
        Ok(())
    }
}

fn decode<T: DeserializeOwned>(buf: impl Buf) -> Result<T, CodecError> {
    Ok(bincode::serde::decode_from_std_read(
        &mut buf.reader(),
        ITEM,
    )?)
}

impl foca::Codec<Identity> for BincodeCodec {
    type Error = CodecError;

    fn encode_header(
        &mut self,
        header: &Header<Identity>,
        buf: impl BufMut,
    ) -> Result<(), CodecError> {
        self.encode(header, buf)
    }

    fn decode_header(&mut self, buf: impl Buf) -> Result<Header<Identity>, CodecError> {
        decode(buf)
    }

    fn encode_member(
        &mut self,
        member: &Member<Identity>,
        buf: impl BufMut,
    ) -> Result<(), CodecError> {
        self.encode(member, buf)
    }

    fn decode_member(&mut self, buf: impl Buf) -> Result<Member<Identity>, CodecError> {
        decode(buf)
    }
}

/// Encodes a small item to be sent inside a datagram.
pub(super) fn encode_item(item: &impl Serialize) -> Result<Vec<u8>, CodecError> {
    Ok(bincode::serde::encode_to_vec(item, ITEM)?)
}

/// Encodes a foca message that carries a single membership update.
pub(super) fn encode_update(
    header: &Header<Identity>,
    update: &Member<Identity>,
) -> Result<Vec<u8>, CodecError> {
    // Foca expects the number of updates before the updates themselves.
    Ok([
        encode_item(header)?,
        1_u16.to_be_bytes().to_vec(),
        encode_item(update)?,
    ]
    .concat())
}

/// Decodes the output of [`encode_item`].
pub(super) fn decode_item<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    decode(bytes)
}

/// Encodes a member list to be sent to a peer over TCP. A list that exceeds the size limit is
/// truncated; the peer learns about the remaining members through gossip.
pub(super) fn encode_list(members: &[Member<Identity>]) -> Result<Vec<u8>, CodecError> {
    // Reserve space for the list's length prefix, a varint of up to nine bytes.
    let mut remaining = LIST_BYTES_MAX - size_of::<u64>() - 1;
    let fits = |member: &&Member<Identity>| {
        let bytes = bincode::serde::encode_into_std_write(member, &mut std::io::sink(), LIST);
        let Some(rest) = bytes.ok().and_then(|bytes| remaining.checked_sub(bytes)) else {
            return false;
        };
        remaining = rest;
        true
    };
    let count = members.iter().take_while(fits).count();
    Ok(bincode::serde::encode_to_vec(&members[..count], LIST)?)
}

/// Decodes the output of [`encode_list`].
pub(super) fn decode_list(bytes: &[u8]) -> Result<Vec<Member<Identity>>, CodecError> {
    if bytes.len() > LIST_BYTES_MAX {
        return Err(CodecError::TooLarge(bytes.len()));
    }
    Ok(bincode::serde::decode_from_slice(bytes, LIST)?.0)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::net::SocketAddr;

    use foca::{Codec, Message, State};
    use proptest::prelude::*;

    use super::*;
    use shoal_types::{NodeId, UnixMs};

    fn identity(name: &str, epoch: u64) -> Identity {
        Identity::new(
            NodeId::parse(name).unwrap(),
            SocketAddr::from(([10, 0, 0, 1], 8001)),
            UnixMs(epoch),
            3,
        )
    }

    #[test]
    fn header_and_member_round_trip() {
        let header = Header {
            src: identity("a", 1),
            src_incarnation: 3,
            dst: identity("b", 2),
            message: Message::PingReq {
                target: identity("c", 3),
                probe_number: 9,
            },
        };
        let member = Member::new(identity("d", 4), 5, State::Suspect);
        let (mut codec, mut bytes) = (BincodeCodec::default(), Vec::new());
        codec.encode_header(&header, &mut bytes).unwrap();
        codec.encode_member(&member, &mut bytes).unwrap();
        let mut rest = &bytes[..];
        assert_eq!(codec.decode_header(&mut rest).unwrap(), header);
        assert_eq!(codec.decode_member(&mut rest).unwrap(), member);
        assert!(rest.is_empty());
    }

    #[test]
    fn oversized_item_leaves_buffer_unchanged() {
        let mut buf = Vec::new().limit(10);
        let full =
            BincodeCodec::default().encode_member(&Member::alive(identity("a", 1)), &mut buf);
        assert_matches!(full, Err(CodecError::BufferFull { .. }));
        assert!(buf.into_inner().is_empty());
    }

    #[test]
    fn three_largest_identities_fit_in_one_datagram() {
        let longest = Identity {
            zone: "z".repeat(64).parse().ok(),
            ..identity(&"n".repeat(64), u64::MAX - 1)
        };
        let message = Message::PingReq {
            target: longest.clone(),
            probe_number: u8::MAX,
        };
        let header = Header {
            src: longest.clone(),
            src_incarnation: u16::MAX,
            dst: longest,
            message,
        };
        let mut bytes = Vec::new();
        BincodeCodec::default()
            .encode_header(&header, &mut bytes)
            .unwrap();
        assert!(bytes.len() < 600, "{}", bytes.len());
    }

    #[test]
    fn oversized_list_is_truncated_and_still_decodes() {
        for (name, count) in [
            ("n", 100),
            (&*"n".repeat(64), 100),
            ("n", 60_000),
            (&*"n".repeat(64), 20_000),
        ] {
            // Integers are encoded as varints. Large ones test the limit on the encoded size. Small
            // ones test the limit on the decoded size, because one encoded byte can decode to
            // eight.
            for (epoch, incarnation) in [(1, 0), (u64::MAX - 1, u16::MAX)] {
                let member = Member::new(identity(name, epoch), incarnation, State::Alive);
                let list = encode_list(&vec![member; count]).unwrap();
                let decoded = decode_list(&list).unwrap();
                assert!(
                    decoded.len() == count || count > 100 && decoded.len() > 8000,
                    "{} of {count}",
                    decoded.len()
                );
            }
        }
    }

    proptest! {
        #[test]
        fn decoding_arbitrary_bytes_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..1500)) {
            let mut codec = BincodeCodec::default();
            let _ = codec.decode_header(&bytes[..]);
            let _ = codec.decode_member(&bytes[..]);
            let _ = decode_list(&bytes);
        }
    }
}
