//! The second pass of the mutating phase. If a policy or webhook changed the object, the built-in plugins run again,
//! and so do those policies and webhooks that ask for it with `IfNeeded` and have not seen the latest object.

use serde_json::Value;

/// Policies and webhooks are known by an ID that is unique among both.
#[derive(Default)]
pub struct Reinvocation {
    /// A policy or webhook has changed the object.
    needed: bool,
    /// During the second pass, the object as the latest policy or webhook left it.
    output: Option<Value>,
    /// Those that ask for reinvocation and have seen the latest object.
    current: Vec<String>,
    /// Those that ask for reinvocation and have not.
    outdated: Vec<String>,
}

impl Reinvocation {
    /// Ends the first pass, and returns true if a second one follows.
    pub(super) fn begin_second_pass(&mut self, object: &Value) -> bool {
        let begins = self.needed && !self.is_second_pass();
        if begins {
            self.output = Some(object.clone());
        }
        begins
    }

    pub fn is_second_pass(&self) -> bool {
        self.output.is_some()
    }

    /// Tells whether a policy or webhook that matches the request is to run now.
    pub fn should_invoke(&mut self, id: &str, object: &Value) -> bool {
        let Some(output) = &mut self.output else { return true };
        if output != object {
            output.clone_from(object);
            self.outdated.append(&mut self.current);
        }
        self.outdated.iter().any(|outdated| outdated == id)
    }

    /// Records that a policy or webhook has run. `if_needed` is its reinvocation policy.
    pub fn record(&mut self, id: &str, if_needed: bool, changed: bool) {
        if changed {
            self.needed = true;
            self.outdated.append(&mut self.current);
        }
        if if_needed && !self.is_second_pass() {
            self.current.push(id.to_owned());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_those_that_missed_a_change_run_again() {
        // A step is a name, in capitals with IfNeeded, and the value that it sets, if any. `-` is a built-in plugin.
        let table = [
            ("A B", "AB"),
            ("A1", "A"),
            ("A b1", "AbA"),
            ("a B1", "aB"),
            ("a1 B", "aB"),
            ("A1 B2", "ABAB"),
            ("A1 B1", "AB"),
            ("-0 a1 B", "aBB"),
        ];
        for (steps, want) in table {
            let mut reinvocation = Reinvocation::default();
            let mut object = json!("");
            let mut calls = String::new();
            loop {
                for (id, value) in steps.split(' ').map(|step| step.split_at(1)) {
                    if id == "-" {
                        object = json!(value);
                    } else if reinvocation.should_invoke(id, &object) {
                        let changed = !value.is_empty() && object != value;
                        object = if changed { json!(value) } else { object };
                        reinvocation.record(id, id == id.to_uppercase(), changed);
                        calls.push_str(id);
                    }
                }
                if !reinvocation.begin_second_pass(&object) {
                    break;
                }
            }
            assert_eq!(calls, want, "{steps}");
        }
    }
}
