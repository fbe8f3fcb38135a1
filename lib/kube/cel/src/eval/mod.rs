//! Evaluation: the values of variables, and the budget that runs share.

mod comprehension;
mod interpreter;

use interpreter::Interpreter;

use crate::cost::Meter;
use crate::error::RunError;
use crate::program::Program;
use crate::value::Value;

/// The cost limit of a single expression (`PerCallLimit` in `k8s.io/apiserver/pkg/apis/cel`).
pub const PER_CALL_LIMIT: u64 = 1_000_000;
/// The name of the variable whose fields are a policy's named expressions.
const VARIABLES: &str = "variables";
/// The maximum total depth of an expression and the variables that it evaluates lazily. It bounds the stack.
const DEPTH_MAX: usize = 500;

type EvalResult<'a> = Result<Value<'a>, RunError>;

/// The values of an environment's variables, and a cost budget for all programs that run with them.
pub struct Activation<'a> {
    bindings: &'a [(&'a str, Value<'a>)],
    variables: Vec<Variable<'a>>,
    budget: u64,
    depth: usize,
}

struct Variable<'a> {
    name: &'a str,
    program: &'a Program,
    result: Option<EvalResult<'a>>,
}

impl<'a> Activation<'a> {
    pub fn new(bindings: &'a [(&'a str, Value<'a>)], budget: u64) -> Self {
        Activation { bindings, variables: Vec::new(), budget, depth: 0 }
    }

    /// Defines the fields of `variables`. Each program runs when its field is first read, at the expense of the budget.
    pub fn with_variables(self, variables: impl IntoIterator<Item = (&'a str, &'a Program)>) -> Self {
        let variables = variables.into_iter().map(|(name, program)| Variable { name, program, result: None });
        Activation { variables: variables.collect(), ..self }
    }

    /// Returns what is left of the budget.
    pub fn budget(&self) -> u64 {
        self.budget
    }

    /// Replaces what is left of the budget. The results of `variables` are kept.
    pub fn set_budget(&mut self, budget: u64) {
        self.budget = budget;
    }

    /// Evaluates a program, and takes its cost from the budget even if it fails.
    ///
    /// # Errors
    /// The expression failed, or cost more than [`PER_CALL_LIMIT`] or than the budget.
    pub fn run(&mut self, program: &'a Program) -> EvalResult<'a> {
        if self.depth + program.root.depth > DEPTH_MAX {
            return Err(RunError::Interrupted);
        }
        self.depth += program.root.depth;
        let meter = Meter::new(self.budget.min(PER_CALL_LIMIT));
        let mut interpreter = Interpreter { activation: self, locals: Vec::new(), meter };
        let result = interpreter.expr(&program.root);
        let spent = interpreter.meter.spent().min(PER_CALL_LIMIT + 1);
        self.depth -= program.root.depth;
        let left = self.budget.checked_sub(spent);
        self.budget = left.unwrap_or(0);
        left.map_or(Err(RunError::OutOfBudget), |_| result)
    }

    /// Returns a field of `variables`, if it exists.
    fn variable(&mut self, name: &str) -> Option<EvalResult<'a>> {
        let index = self.variables.iter().position(|variable| variable.name == name)?;
        let Variable { program, result, .. } = &mut self.variables[index];
        if result.is_none() {
            // Breaks cycles: a variable that refers to itself gets this error.
            *result = Some(Err(RunError::failed(format!("no such key: {name}"))));
            let program = *program;
            let result = self.run(program).map_err(|error| match error {
                RunError::OutOfBudget | RunError::Interrupted => error,
                _ => RunError::failed(format!("composited variable {name:?} fails to evaluate: {error}")),
            });
            self.variables[index].result = Some(result);
        }
        self.variables[index].result.clone()
    }
}
