//! Inserts modules into the kernel, with their parameters from the kernel command line.

use super::index::{self, Index};
use super::{MODULES_DIR, layer_directories, read};
use crate::step::Error;
use std::path::Path;

/// Reads the files of the [`Index`] of the image and the layers.
pub fn read_index() -> Result<[String; 4], Error> {
    let [dependencies, aliases, softdeps, builtin] = index::FILES.map(read);
    let mut files = [dependencies?, aliases?, softdeps?, builtin?];
    for directory in layer_directories() {
        // A layer that cannot be read must not keep the image's modules from loading.
        let more = index::FILES.map(|name| std::fs::read_to_string(format!("{directory}/{name}")).unwrap_or_default());
        index::append(&mut files, &directory, &more);
    }
    Ok(files)
}

/// Returns true if the module has been loaded and has finished its initialization.
pub fn is_live(name: &str) -> bool {
    std::fs::read_to_string(format!("/sys/module/{name}/initstate")).is_ok_and(|state| state.trim() == "live")
}

pub struct Inserter {
    cmdline: String,
}

impl Inserter {
    pub fn new() -> Inserter {
        Inserter { cmdline: std::fs::read_to_string("/proc/cmdline").unwrap_or_default() }
    }

    /// Inserts one module file. Of two values for a parameter, that in `parameters` wins over the command line's.
    pub fn insert(&self, path: &str, parameters: &[String]) -> linux::Result<()> {
        let mut all = cmdline_parameters(&self.cmdline, &index::name_of(path));
        all.extend(parameters.iter().map(String::as_str));
        linux::module::load(&Path::new(MODULES_DIR).join(path), &all.join(" "))
    }

    /// Inserts a module and the dependencies that are not loaded yet.
    ///
    /// A soft dependency may fail, for instance on a CPU without some instruction. If a hard one fails, so does
    /// the module, and the error is that of the dependency.
    pub fn insert_with_dependencies(&self, index: &Index, path: &str, parameters: &[String]) -> linux::Result<()> {
        let mut earlier = None;
        for file in index.load_order(path).into_iter().filter(|file| !is_live(&index::name_of(file))) {
            match self.insert(file, if file == path { parameters } else { &[] }) {
                Ok(()) => {}
                // The kernel reports an unresolved symbol as ENOENT.
                Err(error) if file == path && error.is(nix::errno::Errno::ENOENT) => {
                    return Err(earlier.unwrap_or(error));
                }
                Err(error) if file == path => return Err(error),
                Err(error) => earlier = earlier.or(Some(error)),
            }
        }
        Ok(())
    }
}

/// Selects the arguments `MODULE.KEY=VALUE`. The kernel applies them by itself only to built-in modules.
fn cmdline_parameters<'a>(cmdline: &'a str, module: &str) -> Vec<&'a str> {
    let mut quoted = false;
    let words = cmdline.split(|c: char| {
        quoted ^= c == '"';
        c.is_ascii_whitespace() && !quoted
    });
    let pairs = words.filter_map(|word| word.split_once('.'));
    pairs.filter(|(name, _)| name.replace('-', "_") == module).map(|(_, parameter)| parameter).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn parameters_come_from_the_command_line() {
        let cmdline = "quiet bonding.max_bonds=0 dm-mod.a=\"b c.d\" x=bonding.y dm_mod.flag\n";
        for (module, expected) in
            [("bonding", &["max_bonds=0"][..]), ("dm_mod", &["a=\"b c.d\"", "flag"]), ("bond", &[]), ("c", &[])]
        {
            assert_eq!(super::cmdline_parameters(cmdline, module), expected, "{module}");
        }
    }
}
