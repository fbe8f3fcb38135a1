//! Applies a probe's `successThreshold` and `failureThreshold`. Pure.

/// Counts consecutive equal results.
#[derive(Clone, Debug)]
pub struct Threshold {
    success: i64,
    failure: i64,
    last: Option<bool>,
    run: i64,
}

impl Threshold {
    /// Non-positive thresholds default to one success and three failures.
    pub fn new(success: i64, failure: i64) -> Self {
        Threshold { success: success.max(1), failure: if failure <= 0 { 3 } else { failure }, last: None, run: 0 }
    }

    /// Records a result and returns it once its threshold is reached.
    pub fn observe(&mut self, ok: bool) -> Option<bool> {
        self.run = if self.last == Some(ok) { self.run + 1 } else { 1 };
        self.last = Some(ok);
        let needed = if ok { self.success } else { self.failure };
        (self.run >= needed).then_some(ok)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thresholds_need_consecutive_results() {
        let mut threshold = Threshold::new(2, 3);
        let results = [true, true, false, false, true, false, false, false, true];
        let verdicts = results.map(|r| threshold.observe(r));
        assert_eq!(verdicts, [None, Some(true), None, None, None, None, None, Some(false), None]);
    }

    #[test]
    fn missing_thresholds_have_the_apis_defaults() {
        let mut threshold = Threshold::new(0, 0);
        assert_eq!([true, false, false, false].map(|r| threshold.observe(r)), [Some(true), None, None, Some(false)]);
    }
}
