//! The *envelope* that frames a stored value, such as the identity, a manifest or a log command, so that foreign,
//! damaged and newer data is recognized. Its *body* is the value, encoded with bincode 1.3.3.
//!
//! Layout, little-endian: magic (4 bytes), version (u16), body length (u32), body, xxh3_64 (u64) of everything before
//! it. Later versions change only the body, so a wrong checksum always means damage.

use std::ops::RangeInclusive;
use std::sync::Arc;

use bincode::Options;
use bytes::Buf;
use serde::Serialize;
use serde::de::DeserializeOwned;
use xxhash_rust::xxh3::xxh3_64;

/// First four bytes of an envelope, which name the kind of its value.
pub type Magic = [u8; 4];

/// Bytes of a [`Magic`].
pub(crate) const MAGIC_BYTES: usize = size_of::<Magic>();
/// Bytes of an xxh3_64 checksum.
pub(crate) const CHECKSUM_BYTES: usize = size_of::<u64>();
const VERSION_OFFSET: usize = MAGIC_BYTES;
const LENGTH_OFFSET: usize = VERSION_OFFSET + size_of::<u16>();
/// Bytes of an envelope before its body.
pub const HEADER_BYTES: usize = LENGTH_OFFSET + size_of::<u32>();
/// Bytes of an envelope around its body: header and checksum.
pub const OVERHEAD_BYTES: usize = HEADER_BYTES + CHECKSUM_BYTES;
/// Largest body of [`encode`] and [`decode`].
pub const SMALL_BODY_LIMIT_BYTES: usize = 16 << 20;

/// Error of reading or writing an envelope.
#[derive(Clone, Debug, thiserror::Error)]
pub enum CodecError {
    /// The bytes hold another kind of value, or are not an envelope.
    #[error("wrong magic: found \"{}\", expected \"{}\"", found.escape_ascii(), expected.escape_ascii())]
    WrongMagic {
        /// First four bytes.
        found: Magic,
        /// Magic of the expected kind.
        expected: Magic,
    },
    /// This release can't read the version of the format.
    #[error("format version {found} is not readable by this release, which reads {oldest} to {newest}")]
    UnsupportedVersion {
        /// Version that was found.
        found: u16,
        /// Oldest readable version.
        oldest: u16,
        /// Newest readable version.
        newest: u16,
    },
    /// The length differs from the one in the header.
    #[error("torn: {found} bytes, expected {expected}")]
    Torn {
        /// Number of bytes.
        found: usize,
        /// Number according to the header, or the smallest possible one.
        expected: usize,
    },
    /// The checksum is wrong.
    #[error(transparent)]
    Checksum(#[from] ChecksumMismatch),
    /// The body is too large.
    #[error("body of {bytes} bytes exceeds the limit of {limit}")]
    TooLarge {
        /// Size of the body. Encoding stops at the limit, and reports one byte more.
        bytes: usize,
        /// Limit of the caller.
        limit: usize,
    },
    /// bincode can't encode the value, or can't decode a body whose checksum is right.
    #[error("malformed body: {0}")]
    Malformed(#[source] Arc<bincode::ErrorKind>),
    /// The decoded value encodes to different bytes. Only the decoder of the log's state row checks this.
    #[error("malformed body: not the canonical encoding")]
    NotCanonical,
    /// A log command refers to a name beyond the end of its table of names. Raised by the Raft crate's decoder.
    #[error("malformed body: it refers to a name that isn't there")]
    UnknownName,
}

/// The checksum of the bytes that were read differs from the stored checksum.
#[derive(Copy, Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("checksum mismatch: computed {computed:016x}, stored {stored:016x}")]
pub struct ChecksumMismatch {
    computed: u64,
    stored: u64,
}

/// Compares a computed checksum with the stored one.
pub(crate) fn verify_checksum(computed: u64, stored: u64) -> Result<(), ChecksumMismatch> {
    if computed == stored { Ok(()) } else { Err(ChecksumMismatch { computed, stored }) }
}

/// Overwrites the last [`CHECKSUM_BYTES`] of `bytes` with the checksum of the bytes before them.
pub(crate) fn write_trailing_checksum(bytes: &mut [u8]) {
    let (content, checksum) = bytes.split_at_mut(bytes.len() - CHECKSUM_BYTES);
    checksum.copy_from_slice(&xxh3_64(content).to_le_bytes());
}

/// Verifies the checksum at the end of `bytes`, and returns the bytes before it. The caller has checked the length.
pub(crate) fn verify_trailing_checksum(bytes: &[u8]) -> Result<&[u8], ChecksumMismatch> {
    let (content, mut checksum) = bytes.split_at(bytes.len() - CHECKSUM_BYTES);
    verify_checksum(xxh3_64(content), checksum.get_u64_le())?;
    Ok(content)
}

/// Encodes `value` in an envelope with a body of at most `limit` bytes.
///
/// # Errors
/// The value can't be encoded, or its body exceeds the limit.
pub fn encode_within<T: Serialize + ?Sized>(
    magic: Magic,
    version: u16,
    value: &T,
    limit: usize,
) -> Result<Vec<u8>, CodecError> {
    // The length must fit its field in the header.
    let limit = limit.min(u32::MAX as usize);
    let body_bytes = bincode_options(limit).serialized_size(value).map_err(|error| match *error {
        bincode::ErrorKind::SizeLimit => CodecError::TooLarge { bytes: limit.saturating_add(1), limit },
        _ => CodecError::Malformed(error.into()),
    })?;
    let mut out = Vec::with_capacity(OVERHEAD_BYTES + body_bytes as usize);
    out.extend_from_slice(&magic);
    out.extend_from_slice(&version.to_le_bytes());
    out.extend_from_slice(&(body_bytes as u32).to_le_bytes());
    bincode_options(limit).serialize_into(&mut out, value).map_err(|error| CodecError::Malformed(error.into()))?;
    let checksum = xxh3_64(&out);
    out.extend_from_slice(&checksum.to_le_bytes());
    Ok(out)
}

/// Calls [`encode_within`] with a limit of [`SMALL_BODY_LIMIT_BYTES`].
///
/// # Errors
/// As for [`encode_within`].
pub fn encode<T: Serialize + ?Sized>(magic: Magic, version: u16, value: &T) -> Result<Vec<u8>, CodecError> {
    encode_within(magic, version, value, SMALL_BODY_LIMIT_BYTES)
}

/// Returns the size of an envelope according to its header, which this function doesn't validate.
pub fn envelope_bytes(header: &[u8; HEADER_BYTES]) -> usize {
    let body_bytes = (&header[LENGTH_OFFSET..]).get_u32_le() as usize;
    body_bytes.saturating_add(OVERHEAD_BYTES)
}

/// Checks the magic at the start of `bytes`, and returns the size of the whole envelope.
pub(crate) fn check_header(magic: Magic, bytes: &[u8]) -> Result<usize, CodecError> {
    let torn = || CodecError::Torn { found: bytes.len(), expected: OVERHEAD_BYTES };
    let found = *bytes.first_chunk::<MAGIC_BYTES>().ok_or_else(torn)?;
    if found != magic {
        return Err(CodecError::WrongMagic { found, expected: magic });
    }
    let header = bytes.first_chunk::<HEADER_BYTES>().ok_or_else(torn)?;
    Ok(envelope_bytes(header))
}

/// Checks an envelope and decodes its body, for formats whose readable versions have the same body.
///
/// # Errors
/// The magic, version, length or checksum is wrong, or the body exceeds `limit` bytes or is not exactly one value.
pub fn decode_within<T: DeserializeOwned>(
    magic: Magic,
    versions: RangeInclusive<u16>,
    bytes: &[u8],
    limit: usize,
) -> Result<T, CodecError> {
    let expected = check_header(magic, bytes)?;
    if bytes.len() != expected {
        return Err(CodecError::Torn { found: bytes.len(), expected });
    }
    let body = &verify_trailing_checksum(bytes)?[HEADER_BYTES..];
    let version = (&bytes[VERSION_OFFSET..]).get_u16_le();
    if !versions.contains(&version) {
        let (oldest, newest) = versions.into_inner();
        return Err(CodecError::UnsupportedVersion { found: version, oldest, newest });
    }
    if body.len() > limit {
        return Err(CodecError::TooLarge { bytes: body.len(), limit });
    }
    bincode_options(limit).deserialize(body).map_err(|error| CodecError::Malformed(error.into()))
}

/// Calls [`decode_within`] with a limit of [`SMALL_BODY_LIMIT_BYTES`].
///
/// # Errors
/// As for [`decode_within`].
pub fn decode<T: DeserializeOwned>(magic: Magic, versions: RangeInclusive<u16>, bytes: &[u8]) -> Result<T, CodecError> {
    decode_within(magic, versions, bytes, SMALL_BODY_LIMIT_BYTES)
}

fn bincode_options(limit: usize) -> impl Options {
    bincode::DefaultOptions::new().with_limit(limit as u64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde::Deserialize;

    const MAGIC: Magic = *b"TEST";

    #[derive(Serialize, Deserialize, PartialEq, Debug, Clone)]
    struct Sample {
        number: u64,
        text: String,
        list: Vec<u8>,
    }

    fn sample() -> Sample {
        Sample { number: 1 << 40, text: "prefix".into(), list: vec![0, 255, 7] }
    }

    #[test]
    fn decodes_what_it_encoded() {
        let bytes = encode(MAGIC, 3, &sample()).unwrap();
        assert_eq!(decode::<Sample>(MAGIC, 1..=3, &bytes).unwrap(), sample());
        assert_eq!(decode::<Sample>(MAGIC, 3..=9, &bytes).unwrap(), sample());
    }

    #[test]
    fn encodes_the_documented_layout() {
        let bytes = encode(MAGIC, 0x0102, &7u64).unwrap();
        assert_eq!(bytes[..10], [b'T', b'E', b'S', b'T', 0x02, 0x01, 1, 0, 0, 0]);
        assert_eq!(bytes[10], 7);
        assert_eq!(bytes[11..], xxh3_64(&bytes[..11]).to_le_bytes());
    }

    #[test]
    fn detects_every_flipped_bit_and_every_truncation() {
        let bytes = encode(MAGIC, 1, &sample()).unwrap();
        for at in 0..bytes.len() {
            for bit in 0..8 {
                let mut damaged = bytes.clone();
                damaged[at] ^= 1 << bit;
                assert!(decode::<Sample>(MAGIC, 1..=1, &damaged).is_err(), "byte {at} bit {bit}");
            }
            assert!(decode::<Sample>(MAGIC, 1..=1, &bytes[..at]).is_err(), "cut to {at}");
        }
        let mut longer = bytes;
        longer.push(0);
        assert!(matches!(decode::<Sample>(MAGIC, 1..=1, &longer), Err(CodecError::Torn { .. })));
    }

    #[test]
    fn errors_name_the_found_and_the_expected_value() {
        let bytes = encode(MAGIC, 9, &1u8).unwrap();
        let future = decode::<u8>(MAGIC, 1..=2, &bytes).unwrap_err().to_string();
        assert_eq!(future, "format version 9 is not readable by this release, which reads 1 to 2");
        let foreign = decode::<u8>(*b"PFID", 1..=2, &bytes).unwrap_err().to_string();
        assert_eq!(foreign, "wrong magic: found \"TEST\", expected \"PFID\"");
    }

    #[test]
    fn limits_the_body_when_encoding_and_decoding() {
        let big = vec![1u8; 1000];
        let error = encode_within(MAGIC, 1, &big, 100).unwrap_err();
        assert!(matches!(error, CodecError::TooLarge { limit: 100, .. }), "{error}");
        let bytes = encode(MAGIC, 1, &big).unwrap();
        let error = decode_within::<Vec<u8>>(MAGIC, 1..=1, &bytes, 100).unwrap_err();
        assert!(matches!(error, CodecError::TooLarge { limit: 100, .. }), "{error}");
    }

    #[test]
    fn refuses_a_huge_list_length_without_allocating_it() {
        let only_length = encode(MAGIC, 1, &(u64::MAX / 2)).unwrap();
        assert!(matches!(decode::<Vec<u8>>(MAGIC, 1..=1, &only_length), Err(CodecError::Malformed(_))));
    }

    #[test]
    fn refuses_trailing_bytes_in_the_body() {
        let bytes = encode(MAGIC, 1, &(1u8, 2u8)).unwrap();
        assert!(matches!(decode::<u8>(MAGIC, 1..=1, &bytes), Err(CodecError::Malformed(_))));
    }

    #[test]
    fn a_damaged_version_is_not_taken_for_a_later_one() {
        let mut damaged = encode(MAGIC, 2, &1u8).unwrap();
        damaged[VERSION_OFFSET] = 9;
        assert!(matches!(decode::<u8>(MAGIC, 1..=2, &damaged), Err(CodecError::Checksum(_))));
        damaged[HEADER_BYTES] ^= 1;
        assert!(matches!(decode::<u8>(MAGIC, 1..=2, &damaged), Err(CodecError::Checksum(_))));
    }
}
