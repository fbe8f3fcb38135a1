//! The flags that override a service's threads, caches and limits, and their fields under `machine.sizing`.

use std::fmt;
use std::ops::RangeInclusive;

use super::MIN_MEMORY_LIMIT;
use crate::Spec;

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
const TIB: u64 = 1 << 40;

/// The fields of [`super::Size`] that the administrator has set explicitly.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Overrides {
    pub threads: Option<u64>,
    pub arenas: Option<u64>,
    pub cache: Option<u64>,
    pub connections: Option<u64>,
    pub memory_limit: Option<u64>,
}

/// A flag of the form `--name=NUMBER`.
#[derive(Debug)]
pub struct Flag {
    pub name: &'static str,
    /// The name of the corresponding field in the machine configuration.
    pub field: &'static str,
    help: &'static str,
    pub range: RangeInclusive<u64>,
    /// True if the configuration gives the value as a quantity, such as `64Mi`.
    pub is_bytes: bool,
    /// Returns true if a service takes this flag. The flags for threads and arenas exist only for applets, which are
    /// the services in Corten's own multi-call binary.
    pub applies_to: fn(&Spec) -> bool,
    /// Selects the field that the flag sets.
    pub value: fn(&mut Overrides) -> &mut Option<u64>,
}

pub const FLAGS: &[Flag] = &[
    Flag {
        name: "--worker-threads",
        field: "threads",
        help: "Threads that do the work",
        range: 1..=256,
        is_bytes: false,
        applies_to: |spec| spec.is_applet,
        value: |overrides| &mut overrides.threads,
    },
    Flag {
        name: "--malloc-arenas",
        field: "arenas",
        help: "Arenas of the allocator, applied by PID 1",
        range: 1..=256,
        is_bytes: false,
        applies_to: |spec| spec.is_applet,
        value: |overrides| &mut overrides.arenas,
    },
    Flag {
        name: "--cache-bytes",
        field: "cache",
        help: "Size of the cache",
        range: MIB..=64 * GIB,
        is_bytes: true,
        applies_to: |spec| spec.cache.is_some(),
        value: |overrides| &mut overrides.cache,
    },
    Flag {
        name: "--max-connections",
        field: "connections",
        help: "Limit on the connections of clients",
        range: 1024..=262_144,
        is_bytes: false,
        applies_to: |spec| spec.connections.is_some(),
        value: |overrides| &mut overrides.connections,
    },
    Flag {
        name: "--memory-limit-bytes",
        field: "memoryLimit",
        help: "Memory at which the service is killed, applied by PID 1",
        range: MIN_MEMORY_LIMIT..=64 * TIB,
        is_bytes: true,
        applies_to: |spec| spec.memory_percent.is_some(),
        value: |overrides| &mut overrides.memory_limit,
    },
];

/// Renders the section of a service's `--help` that lists its [`FLAGS`]. The service's own argument parser cannot do
/// that, because these flags are removed before that parser runs.
pub fn help(spec: &Spec) -> String {
    let mut lines = vec!["Sizing (by default from the machine's cores and memory):".to_owned()];
    for Flag { name, help, range, .. } in FLAGS.iter().filter(|flag| (flag.applies_to)(spec)) {
        lines.push(format!("      {name}=<N>\n          {help} [{} to {}]", range.start(), range.end()));
    }
    lines.join("\n")
}

/// A flag whose value is missing, not a number or out of range.
#[derive(Debug)]
pub struct InvalidFlag(&'static Flag);

impl fmt::Display for InvalidFlag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Flag { name, range, .. } = self.0;
        write!(f, "expected {name}=N with a whole number from {} to {}", range.start(), range.end())
    }
}

impl std::error::Error for InvalidFlag {}

impl Overrides {
    /// Splits a service's arguments into its [`FLAGS`] and all others.
    ///
    /// # Errors
    /// One of those flags has an invalid value.
    pub fn parse<A: AsRef<str>>(
        spec: &Spec,
        args: impl IntoIterator<Item = A>,
    ) -> Result<(Overrides, Vec<A>), InvalidFlag> {
        let mut overrides = Overrides::default();
        let mut others = Vec::new();
        for arg in args {
            let (name, text) = arg.as_ref().split_once('=').unwrap_or((arg.as_ref(), ""));
            match FLAGS.iter().find(|flag| flag.name == name && (flag.applies_to)(spec)) {
                Some(flag) => {
                    let number = text.parse::<u64>().ok().filter(|number| flag.range.contains(number));
                    *(flag.value)(&mut overrides) = Some(number.ok_or(InvalidFlag(flag))?);
                }
                None => others.push(arg),
            }
        }
        Ok((overrides, others))
    }

    /// Renders the arguments that [`Overrides::parse`] reads.
    pub fn to_args(mut self) -> Vec<String> {
        FLAGS
            .iter()
            .filter_map(|flag| (flag.value)(&mut self).map(|number| format!("{}={number}", flag.name)))
            .collect()
    }
}
