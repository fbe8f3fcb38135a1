//! Resamples one series for a range query: it turns the samples, in the order of writing, into one value per step.
//!
//! Times are in milliseconds. As in Prometheus, a sample counts as the value of its series for at most [`LOOKBACK`],
//! which is five minutes.

use telemetry_api::series::{Function, Range};

use super::{END_OF_TIME, MAX_STEPS, QueryError, increase};
use crate::head::LOOKBACK;

/// The evenly spaced instants at which a range query is evaluated.
#[derive(Clone, Copy)]
pub struct Grid {
    start: i64,
    step: i64,
    pub count: usize,
    function: Function,
}

impl Grid {
    pub fn new(Range { start, end, step }: Range, function: Function) -> Result<Grid, QueryError> {
        if !(0 <= start && start <= end && end < END_OF_TIME) {
            return Err(QueryError::Span);
        }
        if !(1..END_OF_TIME).contains(&step) || (end - start) / step > MAX_STEPS {
            return Err(QueryError::Step);
        }
        Ok(Grid { start, step, count: ((end - start) / step) as usize + 1, function })
    }

    pub fn instant(&self, index: usize) -> i64 {
        self.start + index as i64 * self.step
    }

    /// Returns the time of the earliest sample that can affect the result.
    pub fn earliest(&self) -> i64 {
        // The sample that is current at `start` can be `LOOKBACK` old, and a rate also needs the samples before it.
        let rate_window = if self.function == Function::Rate { self.step.max(LOOKBACK) } else { 0 };
        self.start - LOOKBACK - rate_window
    }

    /// Returns the index of the first instant that is not before `time`. The index can lie outside the grid.
    fn index(&self, time: i64) -> i64 {
        // Adding `step - 1` makes the division round up.
        (time - self.start + self.step - 1).div_euclid(self.step)
    }
}

/// The most recent sample, with the data about earlier samples that rates need. Times are in milliseconds.
#[derive(Clone, Copy)]
struct LastSample {
    time: i64,
    value: f64,
    /// The time from which the sample no longer counts as the value of the series.
    stale_at: i64,
    /// The rate per second since the previous sample.
    rate: f64,
    /// The time of the last sample before this sample's step. The rate for the step is the average from that time to
    /// `time`.
    anchor: i64,
    /// The increase of the counter since `anchor`.
    increase: f64,
}

pub struct Steps {
    /// The value at each instant of the grid, or NaN if there is none.
    values: Vec<f64>,
    last: Option<LastSample>,
}

impl Steps {
    pub fn new(grid: &Grid) -> Steps {
        Steps { values: vec![f64::NAN; grid.count], last: None }
    }

    /// Adds the next sample. NaN marks the end of the series. If the clock has been set back, the new values overwrite
    /// the earlier values.
    pub fn push(&mut self, grid: &Grid, time: i64, value: f64) {
        let mut next =
            LastSample { time, value, stale_at: time + LOOKBACK, rate: f64::NAN, anchor: time, increase: 0.0 };
        match &mut self.last {
            // The scraped page has listed the same series twice, with its labels in different orders.
            Some(last) if last.time == time => return,
            // The series has ended, so its last sample goes stale now.
            Some(last) if value.is_nan() => {
                // If the clock has been set back, `time` is before the last sample. `max` keeps that sample current for
                // at least one millisecond.
                last.stale_at = last.stale_at.min(time.max(last.time + 1));
                return;
            }
            None if value.is_nan() => return,
            // The previous sample is recent enough to compute a rate from it.
            Some(last) if (1..=LOOKBACK).contains(&(time - last.time)) => {
                last.stale_at = last.stale_at.min(time);
                next.increase = increase(last.value, value);
                next.rate = next.increase * 1000.0 / (time - last.time) as f64;
                next.anchor = last.time;
                // Samples of the same step share their anchor, and their increases add up.
                if grid.index(last.time) == grid.index(time) {
                    next.anchor = last.anchor;
                    next.increase += last.increase;
                }
            }
            // This is the first sample, or it follows a long gap or a step back of the clock. It has no rate.
            _ => {}
        }
        // Now it is known when the previous sample went stale, so its values can be written.
        self.fill(grid);
        self.last = Some(next);
    }

    /// Sets the values of all instants at which the most recent sample is current.
    fn fill(&mut self, grid: &Grid) {
        let Some(last) = self.last else { return };
        let first = grid.index(last.time);
        for index in first.max(0)..grid.index(last.stale_at).min(grid.count as i64) {
            let value = match grid.function {
                Function::Value => last.value,
                // The sample's own step gets the average rate since the anchor. Later steps have no new sample, and
                // repeat the rate between the last two samples.
                Function::Rate if index == first => last.increase * 1000.0 / (last.time - last.anchor) as f64,
                Function::Rate => last.rate,
            };
            if value.is_finite() {
                self.values[index as usize] = value;
            }
        }
    }

    pub fn finish(mut self, grid: &Grid) -> Vec<f64> {
        self.fill(grid);
        self.values
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NONE: f64 = f64::NAN;

    #[test]
    fn samples_become_steps() {
        use Function::{Rate, Value};
        // A case has a name, the function, the step, the samples as (time, value), and the expected values at the four
        // instants from 1000 on. Times are in seconds. `NONE` ends a series, or means that a step has no value.
        type Case = (&'static str, Function, i64, &'static [(i64, f64)], [f64; 4]);
        let cases: &[Case] = &[
            (
                "the last up to an instant",
                Value,
                10,
                &[(995, 1.), (1010, 2.), (1011, 3.), (1019, 4.)],
                [1., 2., 4., 4.],
            ),
            ("an end", Value, 10, &[(1001, 1.), (1020, NONE), (1030, 2.)], [NONE, 1., NONE, 2.]),
            // A sample goes stale after five minutes.
            ("five minutes", Value, 100, &[(1000, 1.)], [1., 1., 1., NONE]),
            // The clock is set back from 1200 to 1090, so the value 9 overwrites the value 2 at 1100. It ends at 1110,
            // which leaves the value 3 in place at 1200 and 1300.
            (
                "back in time",
                Value,
                100,
                &[(1000, 1.), (1100, 2.), (1200, 3.), (1090, 9.), (1110, NONE)],
                [1., 9., 3., 3.],
            ),
            ("one sample has no rate", Rate, 10, &[(1000, 5.)], [NONE; 4]),
            // The counter grows by 60 in the first step of 60 seconds, and by 120 in the second.
            (
                "over the step",
                Rate,
                60,
                &[(940, 0.), (970, 0.), (1000, 60.), (1030, 180.), (1060, 180.)],
                [1., 2., 0., 0.],
            ),
            // Steps without a sample repeat the rate between the last two samples.
            ("between the last two", Rate, 10, &[(970, 0.), (1000, 30.), (1030, 90.)], [1., 1., 1., 2.]),
            // The counter grows by 30, restarts at zero, and grows by 30 again.
            ("a reset", Rate, 60, &[(940, 100.), (970, 130.), (1000, 30.), (1001, NONE)], [1., NONE, NONE, NONE]),
            // The rate is computed across the missing sample.
            ("a failed scrape", Rate, 60, &[(940, 0.), (970, NONE), (1000, 60.), (1001, NONE)], [1., NONE, NONE, NONE]),
            // The first two samples are more than five minutes apart.
            ("no rate across a jump", Rate, 10, &[(100, 0.), (1000, 30.), (1020, 50.)], [NONE, NONE, 1., 1.]),
            // An infinite rate is left out.
            ("overflow", Rate, 10, &[(990, -f64::MAX), (1000, f64::MAX)], [NONE; 4]),
        ];
        for (name, function, step, samples, want) in cases {
            let range = Range { start: 1_000_000, end: (1000 + 3 * step) * 1000, step: step * 1000 };
            let grid = Grid::new(range, *function).unwrap();
            let mut steps = Steps::new(&grid);
            for (time, value) in *samples {
                steps.push(&grid, time * 1000, *value);
            }
            // Compare the values as text, because NaN does not equal itself.
            assert_eq!(format!("{:?}", steps.finish(&grid)), format!("{want:?}"), "{name}");
        }
    }
}
