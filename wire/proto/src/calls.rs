//! Every call of the services, with the fields of its messages that concern namespaces.
//!
//! A server uses this to confine a client to the namespaces in its certificate. It checks the IDs in a request, and
//! removes other namespaces from the `Changes` of the directory's feed in a reply.
//!
//! The table is generated from the descriptors, so it includes a new call or field without an edit. The functions here
//! read and rewrite such fields in an encoded message, without decoding the rest.

use crate::v1;
use prost::{
    DecodeError, Message,
    encoding::{DecodeContext, WireType, decode_key, decode_varint, encode_key, encode_varint, skip_field},
};
use quarry_wire::ids::NamespaceId;

/// All calls.
pub const CALLS: &[Call] = include!(concat!(env!("OUT_DIR"), "/calls.rs"));

/// One method of a service.
#[derive(Debug)]
pub struct Call {
    /// `/package.Service/Method`.
    pub path: &'static str,
    /// Whether the reply is a stream.
    pub is_streamed: bool,
    /// The request's fields that concern namespaces, at any depth.
    pub request: &'static [Field],
    /// The reply's fields that concern namespaces, at any depth.
    pub reply: &'static [Field],
}

/// A field that concerns namespaces.
#[derive(Debug)]
pub struct Field {
    /// The numbers of the enclosing fields, outermost first, and its own.
    pub numbers: &'static [u32],
    /// What it holds.
    pub kind: FieldKind,
}

/// The content of a [`Field`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FieldKind {
    /// `uint32 namespace`.
    Id,
    /// A [`v1::Changes`].
    Changes,
    /// A [`v1::Namespace`], a map by number, a recursive message, or any other field with "namespace" in its name.
    Other,
}

impl Call {
    /// The call with this path.
    #[must_use]
    pub fn at(path: &str) -> Option<&'static Self> {
        CALLS.iter().find(|call| call.path == path)
    }

    /// The namespaces that an encoded request names, sorted. Includes an ID that a later one in the same field
    /// overrides.
    ///
    /// # Errors
    /// If the request is not a valid message.
    pub fn namespaces(&self, request: &[u8]) -> Result<Vec<NamespaceId>, DecodeError> {
        let mut ids = Vec::new();
        for field in self.request.iter().filter(|field| field.kind == FieldKind::Id) {
            collect_ids(request, field.numbers, &mut ids)?;
        }
        ids.sort_unstable();
        ids.dedup();
        Ok(ids)
    }

    /// Applies `edit` to every [`v1::Changes`] in an encoded reply.
    ///
    /// # Errors
    /// If the reply is not a valid message.
    pub fn edit_changes(&self, mut reply: Vec<u8>, edit: &impl Fn(&mut v1::Changes)) -> Result<Vec<u8>, DecodeError> {
        for field in self.reply.iter().filter(|field| field.kind == FieldKind::Changes) {
            reply = rewrite(&reply, field.numbers, edit)?;
        }
        Ok(reply)
    }
}

/// One field of an encoded message.
struct Encoded<'a> {
    number: u32,
    wire_type: WireType,
    /// With its key.
    whole: &'a [u8],
    /// Without its key, and without the length of a nested message.
    value: &'a [u8],
}

fn next_field<'a>(message: &mut &'a [u8]) -> Result<Encoded<'a>, DecodeError> {
    let start = *message;
    let (number, wire_type) = decode_key(message)?;
    let after_key = *message;
    skip_field(wire_type, number, message, DecodeContext::default())?;
    let mut value = &after_key[..after_key.len() - message.len()];
    if wire_type == WireType::LengthDelimited {
        decode_varint(&mut value)?;
    }
    Ok(Encoded { number, wire_type, whole: &start[..start.len() - message.len()], value })
}

/// Adds the namespace IDs that `message` has at the path of field `numbers`. Skips a field of another wire type,
/// because the service's decoder refuses the whole request for it.
fn collect_ids(mut message: &[u8], numbers: &[u32], ids: &mut Vec<NamespaceId>) -> Result<(), DecodeError> {
    while !message.is_empty() {
        let mut field = next_field(&mut message)?;
        match (numbers, field.wire_type) {
            ([last], WireType::Varint) if *last == field.number => {
                #[expect(clippy::cast_possible_truncation, reason = "the service's decoder truncates too")]
                ids.push(NamespaceId(decode_varint(&mut field.value)? as u32));
            }
            ([outer, inner @ ..], WireType::LengthDelimited) if *outer == field.number && !inner.is_empty() => {
                collect_ids(field.value, inner, ids)?;
            }
            _ => {}
        }
    }
    Ok(())
}

/// Copies `message`, and applies `edit` to each `Changes` at the path of field `numbers`.
fn rewrite(mut message: &[u8], numbers: &[u32], edit: &impl Fn(&mut v1::Changes)) -> Result<Vec<u8>, DecodeError> {
    let Some((outer, inner)) = numbers.split_first() else {
        let mut changes = v1::Changes::decode(message)?;
        edit(&mut changes);
        return Ok(changes.encode_to_vec());
    };
    let mut edited = Vec::with_capacity(message.len());
    while !message.is_empty() {
        let field = next_field(&mut message)?;
        if field.number == *outer {
            append_nested(*outer, &rewrite(field.value, inner, edit)?, &mut edited);
        } else {
            edited.extend_from_slice(field.whole);
        }
    }
    Ok(edited)
}

fn append_nested(number: u32, nested: &[u8], message: &mut Vec<u8>) {
    encode_key(number, WireType::LengthDelimited, message);
    encode_varint(nested.len() as u64, message);
    message.extend_from_slice(nested);
}

impl Field {
    /// The message that has only this field, of kind [`FieldKind::Id`]. For tests that walk all calls.
    #[must_use]
    pub fn message_with(&self, id: NamespaceId) -> Vec<u8> {
        let mut message = Vec::new();
        for number in self.numbers.iter().rev() {
            let nested = std::mem::take(&mut message);
            if nested.is_empty() {
                prost::encoding::uint32::encode(*number, &id.0, &mut message);
            } else {
                append_nested(*number, &nested, &mut message);
            }
        }
        message
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn named(method: &str, request: &[u8]) -> Result<Vec<u32>, DecodeError> {
        let ids = Call::at(&format!("/quarry.v1.{method}")).unwrap().namespaces(request)?;
        Ok(ids.into_iter().map(|id| id.0).collect())
    }

    #[test]
    fn a_namespace_is_found_at_any_depth() {
        let resolve = v1::ResolveRequest { shard: 1, namespace: 7, keys: vec!["k".into()], ..Default::default() };
        assert_eq!(named("Control/Resolve", &resolve.encode_to_vec()).unwrap(), [7]);
        let grant = Some(v1::GrantRequest { shard: 2, namespace: 70_000, ..Default::default() });
        let pages = v1::GrantWithRequest { grant, copies: 3, ..Default::default() };
        assert_eq!(named("Objects/GrantPages", &pages.encode_to_vec()).unwrap(), [70_000]);
        assert!(named("Objects/GrantPages", &[]).unwrap().is_empty());
    }

    #[test]
    fn the_id_that_the_service_decodes_is_always_among_those_found() {
        let of = |namespace| v1::ResolveRequest { namespace, ..Default::default() }.encode_to_vec();
        let mut wide = Vec::new();
        prost::encoding::uint64::encode(2, &((1 << 32) + 9), &mut wide);
        for (request, decoded, found) in [([of(8), of(7)].concat(), 7, vec![7, 8]), (wide, 9, vec![9])] {
            assert_eq!(v1::ResolveRequest::decode(&request[..]).unwrap().namespace, decoded);
            assert_eq!(named("Control/Resolve", &request).unwrap(), found);
        }
        assert!(named("Control/Resolve", &of(300)[..2]).is_err());
    }

    #[test]
    fn an_edit_of_nested_changes_keeps_the_rest_of_the_reply() {
        let reply = |deleted_namespaces| {
            let changes = Some(v1::Changes { deleted_namespaces, retired: vec![5], ..Default::default() });
            let values = v1::ResolveReply { lease_ms: 3, hashes: "h".into(), changes, ..Default::default() };
            v1::PinReply { pin: None, values: Some(values), until_ms: 4 }
        };
        let pin = Call::at("/quarry.v1.Control/Pin").unwrap();
        let edited = pin.edit_changes(reply(vec![1, 2]).encode_to_vec(), &|it| it.deleted_namespaces.truncate(1));
        assert_eq!(v1::PinReply::decode(&edited.unwrap()[..]).unwrap(), reply(vec![1]));
    }
}
