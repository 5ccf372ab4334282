//! Reads MessagePack values from a slice, without copying them.

use rmp::Marker;
use rmp::decode::{self, RmpRead};

/// The bytes end within a value, or have a value of another type. Details would not help: engines don't send such
/// messages.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("the message is not a valid batch of KV cache events")]
pub struct Malformed;

/// Result of reading a value.
pub type ReadResult<T> = Result<T, Malformed>;

/// A position in a message.
#[derive(Clone, Copy, Debug)]
pub struct Reader<'m> {
    rest: &'m [u8],
}

/// Any integer: its 64 bits, and whether it is negative.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Integer {
    /// The integer as 64 bits, in two's complement if it is negative.
    pub bits: u64,
    /// True if it is below 0.
    pub is_negative: bool,
}

impl Integer {
    /// Converts the integer; `None` if it is out of range.
    pub fn to_u32(self) -> Option<u32> {
        if self.is_negative { None } else { u32::try_from(self.bits).ok() }
    }
}

impl<'m> Reader<'m> {
    /// Reads from the beginning of `message`.
    pub fn new(message: &'m [u8]) -> Self {
        Self { rest: message }
    }

    fn peek(&self) -> ReadResult<Marker> {
        self.rest.first().map(|byte| Marker::from_u8(*byte)).ok_or(Malformed)
    }

    /// Consumes the next value if it is nil, and returns whether it was.
    pub fn take_nil(&mut self) -> bool {
        let is_nil = self.peek() == Ok(Marker::Null);
        if is_nil {
            self.rest = &self.rest[1..];
        }
        is_nil
    }

    /// Returns true if an array is next.
    pub fn is_array(&self) -> bool {
        matches!(self.peek(), Ok(Marker::FixArray(_) | Marker::Array16 | Marker::Array32))
    }

    /// Returns true if a map is next.
    pub fn is_map(&self) -> bool {
        matches!(self.peek(), Ok(Marker::FixMap(_) | Marker::Map16 | Marker::Map32))
    }

    /// Returns true if a string is next.
    pub fn is_text(&self) -> bool {
        matches!(self.peek(), Ok(Marker::FixStr(_) | Marker::Str8 | Marker::Str16 | Marker::Str32))
    }

    /// Returns true if bytes are next.
    pub fn is_bytes(&self) -> bool {
        matches!(self.peek(), Ok(Marker::Bin8 | Marker::Bin16 | Marker::Bin32))
    }

    /// Reads the beginning of an array, and returns the number of its elements. Each takes at least one byte, so that a
    /// wrong number can't make the caller reserve more memory than the message has.
    pub fn array(&mut self) -> ReadResult<usize> {
        let length = decode::read_array_len(&mut self.rest).map_err(|_| Malformed)? as usize;
        if length > self.rest.len() { Err(Malformed) } else { Ok(length) }
    }

    /// Like [`Reader::array`], for an array with at most `max` elements.
    pub fn array_up_to(&mut self, max: usize) -> ReadResult<usize> {
        let length = self.array()?;
        if length > max { Err(Malformed) } else { Ok(length) }
    }

    /// Reads the beginning of a map, and returns the number of its keys.
    pub fn map(&mut self) -> ReadResult<usize> {
        let length = decode::read_map_len(&mut self.rest).map_err(|_| Malformed)? as usize;
        if length > self.rest.len() { Err(Malformed) } else { Ok(length) }
    }

    /// Reads an integer.
    pub fn integer(&mut self) -> ReadResult<Integer> {
        let marker = self.peek()?;
        self.rest = &self.rest[1..];
        let rest = &mut self.rest;
        let unsigned = |bits: u64| Integer { bits, is_negative: false };
        let signed = |value: i64| Integer { bits: value.cast_unsigned(), is_negative: value < 0 };
        let integer = match marker {
            Marker::FixPos(value) => return Ok(unsigned(value.into())),
            Marker::FixNeg(value) => return Ok(signed(value.into())),
            Marker::U8 => rest.read_data_u8().map(|value| unsigned(value.into())),
            Marker::U16 => rest.read_data_u16().map(|value| unsigned(value.into())),
            Marker::U32 => rest.read_data_u32().map(|value| unsigned(value.into())),
            Marker::U64 => rest.read_data_u64().map(unsigned),
            Marker::I8 => rest.read_data_i8().map(|value| signed(value.into())),
            Marker::I16 => rest.read_data_i16().map(|value| signed(value.into())),
            Marker::I32 => rest.read_data_i32().map(|value| signed(value.into())),
            Marker::I64 => rest.read_data_i64().map(signed),
            _ => return Err(Malformed),
        };
        integer.map_err(|_| Malformed)
    }

    /// Reads a string.
    pub fn text(&mut self) -> ReadResult<&'m str> {
        let length = decode::read_str_len(&mut self.rest).map_err(|_| Malformed)?;
        std::str::from_utf8(self.take(length)?).map_err(|_| Malformed)
    }

    /// Reads bytes.
    pub fn bytes(&mut self) -> ReadResult<&'m [u8]> {
        let length = decode::read_bin_len(&mut self.rest).map_err(|_| Malformed)?;
        self.take(length)
    }

    fn take(&mut self, length: u32) -> ReadResult<&'m [u8]> {
        let (taken, rest) = self.rest.split_at_checked(length as usize).ok_or(Malformed)?;
        self.rest = rest;
        Ok(taken)
    }

    /// Skips a value of any type.
    pub fn skip(&mut self) -> ReadResult<()> {
        // Values that are still to be skipped. Arrays and maps add their elements.
        let mut values = 1usize;
        while values > 0 {
            let marker = self.peek()?;
            self.rest = &self.rest[1..];
            // The bytes after the marker and the length, which include the type of an extension, and the nested values.
            let (bytes, elements) = match marker {
                Marker::FixPos(_) | Marker::FixNeg(_) | Marker::Null | Marker::True | Marker::False => (0, 0),
                Marker::U8 | Marker::I8 => (1, 0),
                Marker::U16 | Marker::I16 | Marker::FixExt1 => (2, 0),
                Marker::FixExt2 => (3, 0),
                Marker::U32 | Marker::I32 | Marker::F32 => (4, 0),
                Marker::FixExt4 => (5, 0),
                Marker::U64 | Marker::I64 | Marker::F64 => (8, 0),
                Marker::FixExt8 => (9, 0),
                Marker::FixExt16 => (17, 0),
                Marker::FixStr(length) => (length.into(), 0),
                Marker::Str8 | Marker::Bin8 => (self.length(1)?, 0),
                Marker::Str16 | Marker::Bin16 => (self.length(2)?, 0),
                Marker::Str32 | Marker::Bin32 => (self.length(4)?, 0),
                Marker::Ext8 => (self.length(1)? + 1, 0),
                Marker::Ext16 => (self.length(2)? + 1, 0),
                Marker::Ext32 => (self.length(4)? + 1, 0),
                Marker::FixArray(length) => (0, length.into()),
                Marker::Array16 => (0, self.length(2)?),
                Marker::Array32 => (0, self.length(4)?),
                Marker::FixMap(length) => (0, 2 * usize::from(length)),
                Marker::Map16 => (0, 2 * self.length(2)?),
                Marker::Map32 => (0, 2 * self.length(4)?),
                Marker::Reserved => return Err(Malformed),
            };
            self.rest = self.rest.get(bytes..).ok_or(Malformed)?;
            values += elements;
            values -= 1;
            // Each value has at least one byte.
            if values > self.rest.len() {
                return Err(Malformed);
            }
        }
        Ok(())
    }

    /// Reads a big-endian length of 1, 2 or 4 bytes.
    fn length(&mut self, bytes: usize) -> ReadResult<usize> {
        let (length, rest) = self.rest.split_at_checked(bytes).ok_or(Malformed)?;
        self.rest = rest;
        Ok(length.iter().fold(0, |length, byte| length << 8 | usize::from(*byte)))
    }
}
