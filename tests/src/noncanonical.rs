//! Rewrites protobuf messages into encodings that no library produces and that decoders still accept: padded varints,
//! repeated fields, split messages, unknown fields and groups.

use fastrand::Rng;
use prost::encoding::{WireType, decode_key, decode_varint};
use prost_reflect::{Kind, MessageDescriptor};

use crate::random::Choices;

/// Field numbers that no request has.
const UNKNOWN_NUMBERS: [u64; 4] = [15, 63, 1_000, (1 << 29) - 1];
/// Depths of unknown groups, around prost's recursion limit of 100.
const GROUP_DEPTHS: [usize; 7] = [1, 2, 90, 97, 99, 100, 150];

/// Another encoding of `canonical`, a message of type `descriptor`.
///
/// # Panics
/// If `canonical` is not such a message, or has fields of a fixed size.
pub fn rewrite(descriptor: &MessageDescriptor, mut canonical: &[u8], rng: &mut Rng) -> Vec<u8> {
    let mut out = Vec::new();
    while !canonical.is_empty() {
        if rng.one_in(10) {
            put_unknown(descriptor, &mut out, rng);
        }
        let (number, wire_type) = decode_key(&mut canonical).expect("a key");
        let field = descriptor.get_field(number).expect("a known field");
        let number = u64::from(number);
        let mut value = decode_varint(&mut canonical).expect("a number or length");
        if wire_type == WireType::Varint {
            if rng.one_in(8) {
                // If a scalar field occurs twice, the last value wins.
                put_number(number, rng.u64(..3), &mut out, rng);
            }
            if matches!(field.kind(), Kind::Enum(_)) && rng.one_in(2) {
                // Encodes a negative enum value in five bytes instead of the canonical ten.
                value &= u64::from(u32::MAX);
            }
            put_number(number, value, &mut out, rng);
            continue;
        }
        let (payload, rest) = canonical.split_at(usize::try_from(value).expect("a length"));
        canonical = rest;
        let is_repeated = !field.is_list() && rng.one_in(8);
        match field.kind() {
            Kind::Message(inner) => {
                if is_repeated {
                    // If a message field occurs twice, decoders merge the two occurrences.
                    put_bytes(number, &[], &mut out, rng);
                }
                put_bytes(number, &rewrite(&inner, payload, rng), &mut out, rng);
            }
            _ => {
                if is_repeated {
                    put_bytes(number, b"overwritten", &mut out, rng);
                }
                put_bytes(number, payload, &mut out, rng);
            }
        }
    }
    if rng.one_in(6) {
        put_unknown(descriptor, &mut out, rng);
    }
    out
}

fn put_unknown(descriptor: &MessageDescriptor, out: &mut Vec<u8>, rng: &mut Rng) {
    let number = rng.pick(&UNKNOWN_NUMBERS);
    match rng.u64(..12) {
        0..3 => put_number(number, rng.u64(..), out, rng),
        3..6 => put_bytes(number, b"\xff\xff", out, rng),
        6 => {
            put_varint(number << 3 | 5, out, rng);
            out.extend([0xff; 4]);
        }
        7 => {
            // A known number with a wire type that no field has: unknown to etcd 3.7, invalid to other decoders.
            let known = descriptor.fields().next().map_or(1, |field| field.number());
            put_varint(u64::from(known) << 3 | 1, out, rng);
            out.extend([0xff; 8]);
        }
        _ => {
            let depth = rng.pick(&GROUP_DEPTHS);
            for wire_type in [3, 4] {
                (0..depth).for_each(|_| put_varint(number << 3 | wire_type, out, rng));
            }
        }
    }
}

fn put_number(number: u64, value: u64, out: &mut Vec<u8>, rng: &mut Rng) {
    put_varint(number << 3, out, rng);
    put_varint(value, out, rng);
}

fn put_bytes(number: u64, payload: &[u8], out: &mut Vec<u8>, rng: &mut Rng) {
    put_varint(number << 3 | 2, out, rng);
    put_varint(payload.len() as u64, out, rng);
    out.extend_from_slice(payload);
}

/// A varint, sometimes padded to as much as ten bytes.
fn put_varint(value: u64, out: &mut Vec<u8>, rng: &mut Rng) {
    let needed = prost::encoding::encoded_len_varint(value) as u64;
    let padding = if rng.one_in(5) { rng.u64(..11 - needed) } else { 0 };
    let last = needed + padding - 1;
    for position in 0..=last {
        let more = if position < last { 0x80 } else { 0 };
        out.push((value >> (7 * position)) as u8 & 0x7f | more);
    }
}
