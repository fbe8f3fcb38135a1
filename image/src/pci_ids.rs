//! Trims Debian's list of PCI vendors and products to what `device-inventory` reads.

/// The path in the package and in the image.
pub const PATH: &str = "usr/share/misc/pci.ids";

/// NVIDIA, Microsoft, VMware, Mellanox, Google, virtio, QEMU and Amazon: the vendors whose products a virtual board
/// names. Its slot has no room for all, which would take four times as much.
const OF_VIRTUAL_MACHINES: [&str; 8] = ["10de", "1414", "15ad", "15b3", "1ae0", "1af4", "1b36", "1d0f"];

/// Keeps the header with the licence, all vendors and their products, but neither subsystems nor classes.
pub fn trim(list: &str, is_virtual: bool) -> String {
    let mut lines = list.split_inclusive('\n').peekable();
    let mut trimmed: String = std::iter::from_fn(|| lines.next_if(|line| line.starts_with('#'))).collect();
    let mut has_products = false;
    for line in lines.take_while(|line| !line.starts_with("C ")) {
        let is_vendor = line.starts_with(|c: char| c.is_ascii_hexdigit());
        if is_vendor {
            has_products = !is_virtual || OF_VIRTUAL_MACHINES.iter().any(|vendor| line.starts_with(vendor));
        }
        if is_vendor || (has_products && line.starts_with('\t') && !line.starts_with("\t\t")) {
            trimmed.push_str(line);
        }
    }
    trimmed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_virtual_board_names_fewer_products() {
        let list = "# Licence\n\n# Syntax\n1000  A\n\t0001  B\n\t\t1000 0002  C\n1af4  D\n# Note\n\t1000  E\nC 02  F\n\t00  G\n";
        assert_eq!(trim(list, false), "# Licence\n1000  A\n\t0001  B\n1af4  D\n\t1000  E\n");
        assert_eq!(trim(list, true), "# Licence\n1000  A\n1af4  D\n\t1000  E\n");
    }
}
