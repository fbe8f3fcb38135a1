//! The low-level encoding: varints, and the cells that hold the values of one scrape.
//!
//! A row is one scrape of a metrics page. It has the value of each series, encoded relative to the previous row. A cell
//! is a varint whose low three bits are a tag. The tag says what the other bits are:
//!
//! - [`RUN`]: the number of consecutive series that are unchanged.
//! - 1 to 6: the difference from the previous value, after multiplying both with one of the [`SCALES`].
//! - [`SPECIAL`]: 0 if the series is [`ABSENT`] from the scrape, or 1 if its value follows [`VERBATIM`].
//!
//! In memory, NaN represents an absent series.

/// The number of low bits in a cell that hold its tag.
const TAG_BITS: u32 = 3;
const TAG_MASK: u64 = (1 << TAG_BITS) - 1;
const RUN: u64 = 0;
/// Factors that turn most values into integers: memory comes in pages, and times in ticks or in milli-, micro- or
/// nanoseconds.
const SCALES: [f64; 6] = [1.0 / 4096.0, 1.0, 1e2, 1e3, 1e6, 1e9];
const SPECIAL: u64 = 7;
const ABSENT: u64 = SPECIAL;
/// The cell that is followed by the eight bytes of an `f64`.
const VERBATIM: u64 = 1 << TAG_BITS | SPECIAL;
/// An `f64` represents every integer up to this value exactly.
const EXACT: f64 = (1_u64 << 53) as f64;

/// Appends an unsigned varint, as in protobuf.
pub fn put(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

pub fn put_signed(out: &mut Vec<u8>, number: i64) {
    put(out, zigzag(number));
}

pub fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// Appends the cells of a row. `values` has the previous and the current value of each series.
pub fn put_cells(out: &mut Vec<u8>, values: impl Iterator<Item = (f64, f64)>) {
    let mut run = 0;
    for (before, now) in values {
        if before == now || (before.is_nan() && now.is_nan()) {
            run += 1;
            continue;
        }
        if run > 0 {
            put(out, run << TAG_BITS | RUN);
            run = 0;
        }
        if now.is_nan() {
            put(out, ABSENT);
        } else if let Some((tag, scale)) = exact_scale(now) {
            put(out, zigzag(scaled(now, scale) - scaled(before, scale)) << TAG_BITS | tag);
        } else {
            put(out, VERBATIM);
            out.extend(now.to_le_bytes());
        }
    }
    if run > 0 {
        put(out, run << TAG_BITS | RUN);
    }
}

/// Finds the first of the [`SCALES`] at which `value` is an integer without loss. Returns the tag of that scale, which
/// counts from 1, and the scale.
fn exact_scale(value: f64) -> Option<(u64, f64)> {
    (1..).zip(SCALES).find(|(_, scale)| scaled(value, *scale) as f64 / scale == value)
}

/// Scales a value and rounds it to an integer. NaN becomes 0.
fn scaled(value: f64, scale: f64) -> i64 {
    (value * scale).round().clamp(-EXACT, EXACT) as i64
}

/// Maps 0, -1, 1, -2, ... to 0, 1, 2, 3, ..., as protobuf does, so that small negative numbers make short varints.
fn zigzag(number: i64) -> u64 {
    (number << 1 ^ number >> 63) as u64
}

fn unzigzag(number: u64) -> i64 {
    (number >> 1) as i64 ^ -((number & 1) as i64)
}

#[derive(Debug, Clone, Copy)]
pub enum Cell {
    /// This many consecutive series are unchanged.
    Run(usize),
    Difference {
        by: i64,
        scale: f64,
    },
    Value(f64),
}

impl Cell {
    /// Returns the number of series that the cell covers.
    pub fn width(self) -> usize {
        if let Cell::Run(length) = self { length } else { 1 }
    }

    /// Returns the value of a series whose previous value was `before`.
    pub fn apply(self, before: f64) -> f64 {
        match self {
            Cell::Run(_) => before,
            Cell::Difference { by, scale } => scaled(before, scale).wrapping_add(by) as f64 / scale,
            Cell::Value(value) => value,
        }
    }
}

/// Decodes from the front of a slice, and advances it. Each method returns `None` if the bytes are malformed.
pub struct Reader<'a>(pub &'a [u8]);

impl<'a> Reader<'a> {
    pub fn number(&mut self) -> Option<u64> {
        let mut number = 0;
        for shift in (0..64).step_by(7) {
            let byte = *self.0.split_off_first()?;
            number |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Some(number);
            }
        }
        None
    }

    pub fn signed(&mut self) -> Option<i64> {
        self.number().map(unzigzag)
    }

    pub fn bytes(&mut self) -> Option<&'a [u8]> {
        let length = self.number()?;
        self.0.split_off(..length as usize)
    }

    pub fn text(&mut self) -> Option<&'a str> {
        std::str::from_utf8(self.bytes()?).ok()
    }

    pub fn cell(&mut self) -> Option<Cell> {
        Some(match self.number()? {
            ABSENT => Cell::Value(f64::NAN),
            VERBATIM => Cell::Value(f64::from_le_bytes(self.0.split_off(..8)?.try_into().ok()?)),
            cell if cell & TAG_MASK == RUN => Cell::Run((cell >> TAG_BITS) as usize),
            cell => {
                // Tag 1 stands for the first scale.
                let scale = *SCALES.get((cell & TAG_MASK) as usize - 1)?;
                Cell::Difference { by: unzigzag(cell >> TAG_BITS), scale }
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn row(values: &[(f64, f64)]) -> Vec<u8> {
        let mut out = Vec::new();
        put_cells(&mut out, values.iter().copied());
        out
    }

    #[test]
    fn usual_changes_take_few_bytes() {
        // Each case has the previous value, the new value, and the size of the encoded cell. After the tag and the
        // sign, one byte holds a scaled difference below 8, two bytes one below 1024, and three one below 131,072.
        for (before, now, bytes) in [
            // A counter.
            (7.0, 8.0, 1),
            // Memory that shrinks by 100 pages.
            (1e9 * 4096.0, (1e9 - 100.0) * 4096.0, 2),
            // Seconds with a resolution of 10 ms, and of 1 microsecond. The scaled differences are 2999 and 323.
            (81_234.56, 81_264.55, 3),
            (12.345_678, 12.346_001, 2),
            // A series that disappears.
            (3.0, f64::NAN, 1),
            // No scale fits, so the value is stored verbatim.
            (0.0, std::f64::consts::PI, 9),
        ] {
            assert_eq!(row(&[(before, now)]).len(), bytes, "{before} to {now}");
        }
        // A thousand unchanged series are a single run.
        assert_eq!(row(&[(1.5, 1.5); 1000]).len(), 2);
    }

    fn value() -> impl Strategy<Value = f64> {
        let decimal = (any::<i32>(), 0..12).prop_map(|(digits, places)| f64::from(digits) / 10_f64.powi(places));
        let finite = any::<u64>().prop_map(f64::from_bits).prop_filter("finite", |value| value.is_finite());
        prop_oneof![Just(f64::NAN), Just(1.0), Just(f64::MAX), any::<i64>().prop_map(|n| n as f64), decimal, finite]
    }

    proptest! {
        #[test]
        fn values_come_back_exactly(values in prop::collection::vec((value(), value()), 0..50)) {
            let bytes = row(&values);
            let (mut reader, mut rest) = (Reader(&bytes), &values[..]);
            while !rest.is_empty() {
                let cell = reader.cell().unwrap();
                for (before, now) in rest.split_off(..cell.width()).unwrap() {
                    let read = cell.apply(*before);
                    prop_assert!(read == *now || (read.is_nan() && now.is_nan()), "{read} for {now}");
                }
            }
            prop_assert!(reader.0.is_empty());
        }
    }
}
