//! Follows the structure of JSON that arrives in pieces, without parsing it.

/// Bytes of a string that are compared with names.
const MAX_NAME_BYTES: usize = 32;

/// The position within JSON.
#[derive(Debug, Default)]
pub(super) struct Scanner {
    /// Open objects and arrays.
    pub(super) depth: usize,
    pub(super) is_in_string: bool,
    pub(super) is_escaped: bool,
    /// The beginning of the latest string.
    pub(super) text: Vec<u8>,
}

impl Scanner {
    /// Reads a byte, and returns true if it opens an object or an array.
    pub(super) fn read(&mut self, byte: u8) -> bool {
        if self.is_in_string {
            self.is_in_string = byte != b'"' || self.is_escaped;
            self.is_escaped = byte == b'\\' && !self.is_escaped;
            if self.is_in_string && self.text.len() < MAX_NAME_BYTES {
                self.text.push(byte);
            }
            return false;
        }
        match byte {
            b'{' | b'[' => {
                self.depth += 1;
                return true;
            }
            b'}' | b']' => self.depth = self.depth.saturating_sub(1),
            b'"' if self.depth > 0 => {
                self.is_in_string = true;
                self.text.clear();
            }
            _ => {}
        }
        false
    }
}
