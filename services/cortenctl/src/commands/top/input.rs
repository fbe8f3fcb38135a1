//! Decodes the bytes that a terminal sends: key presses, and the cursor position report from which the terminal's size
//! is derived. This module does no I/O.

use machine_api::dashboard::Size;

/// The limit on the length of an escape sequence. All sequences that are decoded here are shorter.
const MAX_SEQUENCE: usize = 16;
const ESCAPE: u8 = 0x1b;
const CTRL_C: u8 = 0x03;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Input {
    Quit,
    Up,
    Down,
    Size(Size),
}

/// Buffers an incomplete escape sequence.
#[derive(Debug, Default)]
pub(super) struct Decoder {
    sequence: Vec<u8>,
}

impl Decoder {
    /// Processes one byte. An escape sequence is `ESC [` or `ESC O`, then parameters of digits and `;`, then a final
    /// byte.
    pub(super) fn push(&mut self, byte: u8) -> Option<Input> {
        match (self.sequence.as_slice(), byte) {
            (_, ESCAPE) => self.sequence = vec![byte],
            ([ESCAPE], b'[' | b'O') => self.sequence.push(byte),
            ([_, _, ..], b'0'..=b'9' | b';') if self.sequence.len() < MAX_SEQUENCE => self.sequence.push(byte),
            _ => {
                let sequence = std::mem::take(&mut self.sequence);
                // The parameters follow `ESC [` or `ESC O`. They are `None` if no sequence has begun.
                let parameters = sequence.get(2..);
                return decode(parameters, byte);
            }
        }
        None
    }
}

/// Interprets `byte` as a plain key if `parameters` is `None`, and otherwise as the final byte of an escape sequence.
/// `A` and `B` end the arrow keys, and `R` ends a cursor position report.
fn decode(parameters: Option<&[u8]>, byte: u8) -> Option<Input> {
    match (parameters, byte) {
        // Raw mode delivers Ctrl-C as a key.
        (_, b'q' | CTRL_C) => Some(Input::Quit),
        (Some(_), b'A') | (None, b'k') => Some(Input::Up),
        (Some(_), b'B') | (None, b'j') => Some(Input::Down),
        (Some(position), b'R') => {
            let (rows, columns) = str::from_utf8(position).ok()?.split_once(';')?;
            let size = Size { columns: columns.parse::<u16>().ok()?.into(), rows: rows.parse::<u16>().ok()?.into() };
            // Ignore positions in row 1, because F3 with a modifier sends the same bytes, such as `ESC [ 1 ; 2 R`.
            if size.rows > 1 { Some(Input::Size(size)) } else { None }
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_and_positions_are_decoded() {
        let table: &[(&str, &[Input])] = &[
            // Plain keys. `x` has no meaning, and \x03 is Ctrl-C.
            ("jkxq\x03", &[Input::Down, Input::Up, Input::Quit, Input::Quit]),
            // Both forms of arrow keys. `A` and `B` mean nothing outside a sequence.
            ("\x1b[A\x1bOBAB", &[Input::Up, Input::Down]),
            // A cursor position report, followed by a key.
            ("\x1b[50;132Rj", &[Input::Size(Size { columns: 132, rows: 50 }), Input::Down]),
            // A lone Escape does not swallow the next key.
            ("\x1bq", &[Input::Quit]),
            // F3 with a modifier, a report without a position, Page Up, and a position that is out of range.
            ("\x1b[1;2R\x1b[R\x1b[5~\x1b[2;99999999R", &[]),
        ];
        for (text, expected) in table {
            let mut decoder = Decoder::default();
            assert_eq!(text.bytes().filter_map(|byte| decoder.push(byte)).collect::<Vec<_>>(), *expected, "{text:?}");
        }
    }
}
