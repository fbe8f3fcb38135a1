//! Overload resolution.

use super::Checker;
use crate::ast::{Call, Node};
use crate::functions::{Overload, overloads};
use crate::types::Type;

/// Returns the type of an overload's result if it accepts the arguments.
fn apply(overload: &Overload, args: &[Type]) -> Option<Type> {
    let mut bound = [Type::Free, Type::Free];
    let fits = overload.params.len() == args.len()
        && overload.params.iter().zip(args).all(|(param, given)| param.accepts(given, &mut bound));
    fits.then(|| overload.result.rewrite(&|of| if let Type::Param(i) = of { &bound[*i] } else { of }.clone()))
}

impl Checker<'_> {
    fn overloads(&self, name: &str) -> &'static [Overload] {
        if name.starts_with("jsonpatch.") && !self.mutation { &[] } else { overloads(name) }
    }

    pub(super) fn call(&mut self, at: usize, call: &mut Call) -> Type {
        // In `sets.contains(a, b)`, what looks like a receiver is a part of the name.
        if call.member
            && let Some(Node::Name(space)) = call.args.first().map(|arg| &arg.node)
            && let name = format!("{space}.{}", call.name)
            && !self.overloads(&name).is_empty()
        {
            (call.name, call.member) = (name, false);
            call.args.remove(0);
        }
        let args: Vec<Type> = call.args.iter_mut().map(|arg| self.expr(arg)).collect();
        let known = self.overloads(&call.name);
        if known.is_empty() {
            return self.undeclared(at, &call.name);
        }
        let mut result: Option<Type> = None;
        for overload in known.iter().filter(|overload| overload.member == call.member) {
            let Some(found) = apply(overload, &args) else { continue };
            call.overloads.push(overload);
            result = Some(if result.is_none_or(|known| known == found) { found } else { Type::Dyn });
        }
        result.unwrap_or_else(|| self.no_overload(at, &call.name, call.member, &args))
    }

    pub(super) fn no_overload(&mut self, at: usize, name: &str, member: bool, args: &[Type]) -> Type {
        let args: Vec<String> = args.iter().map(Type::to_string).collect();
        let applied = match args.split_first().filter(|_| member) {
            Some((of, rest)) => format!("{of}.({})", rest.join(", ")),
            None => format!("({})", args.join(", ")),
        };
        self.report(at, format!("found no matching overload for '{name}' applied to '{applied}'"))
    }

    /// Checks that the macro `sortBy` has a list, and keys that can be sorted.
    pub(super) fn sort_by(&mut self, at: usize, list: Type, key: Type) -> Type {
        let keys = Type::list(key);
        let is_sortable =
            overloads("sort").iter().any(|overload| apply(overload, std::slice::from_ref(&keys)).is_some());
        let sorted = list.unify(&Type::list(Type::Free)).filter(|_| is_sortable);
        sorted.unwrap_or_else(|| self.no_overload(at, "@sortByAssociatedKeys", true, &[list, keys]))
    }
}
