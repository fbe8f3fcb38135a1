//! The classes of functions that cost the same. The module `cost` has their formulas.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CostClass {
    /// Costs 1, whatever the arguments are.
    Unit,
    /// Returns its argument, and preserves its size estimate.
    Dyn,
    Index,
    /// Evaluates its argument only if the receiver has no value.
    Alternative,
    Equal,
    /// Orders two strings. For the other types in a row, it stands for `Unit`.
    Compare,
    InList,
    InMap,
    /// Concatenates two lists, at a fixed cost.
    Append,
    /// Concatenates two strings or sequences of bytes.
    Concat,
    /// Tests the start or the end of a string.
    Affix,
    Contains,
    /// Tests a string with a regular expression, which the interpreter compiles.
    Matches,
    /// Searches with a regular expression, which the interpreter compiles.
    Find,
    /// Reads a string and returns something that is no larger.
    Transform,
    /// Reads a string and returns a value of a fixed size.
    Parse,
    /// Parses a string and formats the result.
    Canonical,
    /// Converts a string to bytes.
    Encode,
    /// Converts bytes to a string.
    Decode,
    Quote,
    Format,
    Replace,
    Split,
    Join,
    /// Reads all of a list or a string.
    Traverse,
    /// Compares all pairs of elements of two lists. The field is the number of passes.
    Sets(u8),
    Slice,
    Range,
    Reverse,
    Flatten,
    Distinct,
    Sort,
    /// Tests whether a network contains an address or another network, which it may have to parse.
    Within {
        cidr: bool,
        parses: bool,
    },
    /// Validates a string by a named format.
    Validate,
    /// Parses a field or label selector.
    Selector,
    /// Asks the authorizer for a decision.
    Check,
}
