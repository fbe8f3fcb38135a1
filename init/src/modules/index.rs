//! Finds modules by name or alias and orders them for loading, from the text files of depmod(8). Pure.

use super::pattern;
use std::collections::{BTreeMap, BTreeSet};

/// The files that make up an [`Index`], in the order in which [`Index::parse`] takes them.
pub const FILES: [&str; 4] = ["modules.dep", "modules.alias", "modules.softdep", "modules.builtin"];

/// The modules of an image. A module is identified by its path below the module directory, and one of a layer by its
/// absolute path.
pub struct Index<'a> {
    paths_by_name: BTreeMap<String, &'a str>,
    /// All direct and indirect dependencies by path, separated by spaces, the one to load first at the end.
    dependencies: BTreeMap<&'a str, &'a str>,
    /// Pairs of pattern and module name.
    aliases: Vec<(&'a str, &'a str)>,
    /// Lines of the form `softdep NAME pre: NAME... post: NAME...`.
    softdeps: &'a str,
    builtin: &'a str,
}

/// Returns `virtio_rng` for `kernel/drivers/char/hw_random/virtio-rng.ko.xz`.
pub fn name_of(path: &str) -> String {
    let file = path.rsplit('/').next().unwrap_or(path);
    file.split_once(".ko").map_or(file, |(stem, _)| stem).replace('-', "_")
}

/// Adds the files of a layer whose modules are in `directory`. They take precedence over the image's of the same name.
pub fn append([dependencies, aliases, softdeps, _]: &mut [String; 4], directory: &str, layer: &[String; 4]) {
    for line in layer[0].lines() {
        let paths: Vec<String> = line.split_ascii_whitespace().map(|path| format!("{directory}/{path}")).collect();
        dependencies.extend([&paths.join(" "), "\n"]);
    }
    aliases.push_str(&layer[1]);
    softdeps.push_str(&layer[2]);
}

impl<'a> Index<'a> {
    pub fn parse([dependencies, aliases, softdeps, builtin]: &'a [String; 4]) -> Index<'a> {
        let modules = || dependencies.lines().filter_map(|line| line.split_once(':'));
        Index {
            paths_by_name: modules().map(|(path, _)| (name_of(path), path)).collect(),
            dependencies: modules().collect(),
            aliases: aliases.lines().filter_map(|line| line.strip_prefix("alias ")?.rsplit_once(' ')).collect(),
            softdeps,
            builtin,
        }
    }

    pub fn is_builtin(&self, name: &str) -> bool {
        let name = name.replace('-', "_");
        self.builtin.lines().any(|path| name_of(path) == name)
    }

    /// Returns the module of this name, or else all modules with a matching alias.
    pub fn find(&self, name: &str) -> Vec<&'a str> {
        if let Some(path) = self.paths_by_name.get(&name.replace('-', "_")) {
            return vec![path];
        }
        let mut found = Vec::new();
        for (_, module) in self.aliases.iter().filter(|(alias, _)| pattern::matches(alias, name)) {
            found.extend(self.paths_by_name.get(*module).copied().filter(|path| !found.contains(path)));
        }
        found
    }

    /// Lists a module with its hard and soft dependencies, in load order.
    pub fn load_order(&self, path: &'a str) -> Vec<&'a str> {
        let mut order = Vec::new();
        self.visit(path, &mut BTreeSet::new(), &mut order);
        order
    }

    fn visit(&self, path: &'a str, seen: &mut BTreeSet<&'a str>, order: &mut Vec<&'a str>) {
        if !seen.insert(path) {
            return;
        }
        let hard = self.dependencies.get(path).copied().unwrap_or_default().split_ascii_whitespace().rev();
        for before in hard.chain(self.soft(path, "pre:")) {
            self.visit(before, seen, order);
        }
        order.push(path);
        for after in self.soft(path, "post:") {
            self.visit(after, seen, order);
        }
    }

    /// Returns the soft dependencies of one kind, `pre:` or `post:`, that the image has.
    fn soft(&self, path: &str, kind: &str) -> Vec<&'a str> {
        let start = format!("softdep {} ", name_of(path));
        let lines = self.softdeps.lines().filter_map(|line| line.strip_prefix(&start));
        let names = lines.filter_map(|line| line.split_once(kind)).flat_map(|(_, names)| {
            names.split_ascii_whitespace().take_while(|word| !matches!(*word, "pre:" | "post:"))
        });
        names.flat_map(|name| self.find(name)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files() -> [String; 4] {
        [
            "k/xfs.ko.xz: k/libcrc32c.ko\nk/libcrc32c.ko:\nk/crc32c-intel.ko.xz:\nk/crc32c_generic.ko:\n\
             k/ahci.ko: k/libahci.ko k/libata.ko\nk/libahci.ko: k/libata.ko\nk/libata.ko:\n\
             k/ipmi_si.ko: k/ipmi_core.ko\nk/ipmi_core.ko:\nk/ipmi_devintf.ko: k/ipmi_core.ko\n",
            "# Aliases\nalias fs-xfs xfs\nalias crc32c crc32c_intel\nalias crc32c crc32c_generic\n\
             alias pci:v*bc01sc06* ahci\nalias pci:v00008086* ahci\n",
            "# Soft dependencies\nsoftdep libcrc32c pre: crc32c absent\nsoftdep ipmi_core post: ipmi_devintf\n",
            "kernel/drivers/nvme/host/nvme-core.ko\n",
        ]
        .map(str::to_owned)
    }

    #[test]
    fn modules_are_found_by_name_or_alias() {
        let files = files();
        let index = Index::parse(&files);
        for (name, expected) in [
            ("xfs", &["k/xfs.ko.xz"][..]),
            ("fs-xfs", &["k/xfs.ko.xz"]),
            ("crc32c-generic", &["k/crc32c_generic.ko"]),
            ("crc32c", &["k/crc32c-intel.ko.xz", "k/crc32c_generic.ko"]),
            ("pci:v00008086d00002922bc01sc06i01", &["k/ahci.ko"]),
            ("fs", &[]),
            ("nvme_core", &[]),
        ] {
            assert_eq!(index.find(name), expected, "{name}");
        }
        assert!(index.is_builtin("nvme_core") && index.is_builtin("nvme-core") && !index.is_builtin("nvme"));
    }

    #[test]
    fn a_layer_adds_and_replaces_modules() {
        let mut files = files();
        let layer = [
            "u/gpu.ko: k/drm.ko\nk/drm.ko:\nu/uvm.ko: u/gpu.ko k/drm.ko\nu/xfs.ko:\n",
            "alias pci:v000010DE* gpu\n",
            "softdep gpu pre: crc32c_generic post: uvm\n",
            "",
        ];
        append(&mut files, "/l", &layer.map(str::to_owned));
        let index = Index::parse(&files);
        assert_eq!(index.find("pci:v000010DEd1"), ["/l/u/gpu.ko"]);
        assert_eq!(index.find("fs-xfs"), ["/l/u/xfs.ko"]);
        let order = ["/l/k/drm.ko", "k/crc32c_generic.ko", "/l/u/gpu.ko", "/l/u/uvm.ko"];
        assert_eq!(index.load_order("/l/u/gpu.ko"), order);
    }

    #[test]
    fn dependencies_are_loaded_in_order_and_once() {
        let files = files();
        let index = Index::parse(&files);
        for (path, expected) in [
            ("k/ahci.ko", "libata libahci ahci"),
            ("k/xfs.ko.xz", "crc32c_intel crc32c_generic libcrc32c xfs"),
            ("k/ipmi_si.ko", "ipmi_core ipmi_devintf ipmi_si"),
            ("k/ipmi_devintf.ko", "ipmi_core ipmi_devintf"),
        ] {
            let names: Vec<String> = index.load_order(path).into_iter().map(name_of).collect();
            assert_eq!(names.join(" "), expected);
        }
    }
}
