//! Writes the configured kernel arguments to an addon on the EFI system partition (ESP). An addon is a small EFI
//! program that holds kernel arguments. systemd-stub appends them to the kernel command line of either system image.
//!
//! Under a legacy BIOS, GRUB does the same with a file in its own format, which is written instead.

use std::fs;

use disk_layout::bios::{ARGUMENTS, arguments_file};
use disk_layout::{ESP, esp, serial};
use linux::mount::MsFlags;
use machine_config::KernelArgs;

use super::esp::Mounted;
use super::inventory::{self, Contents, Disk};
use super::{Error, bios, efi, uki};
use crate::machine::Machine;

/// The file that the ESP should have.
#[derive(Debug, PartialEq, Eq)]
enum Addon<'a> {
    None,
    /// An addon that machined builds itself, with this command line.
    Unsigned(String),
    Signed(&'a [u8]),
}

/// The result of [`write`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Written {
    Changed,
    Unchanged,
    /// The machine does not boot from an ESP that it can write.
    Nowhere,
}

/// Checks that this machine can boot with these arguments. Under Secure Boot, they need a signed addon.
pub(crate) fn check(machine: &Machine, args: &KernelArgs) -> Result<(), Error> {
    // The Secure Boot state is read only if there are arguments, since it does not matter otherwise.
    let secure_boot = !args.list.is_empty() && efi::is_secure_boot(machine)?;
    choose(args, secure_boot).map(drop)
}

/// Returns false if [`write`] would find no ESP.
pub(super) fn has_esp(machine: &Machine) -> Result<bool, Error> {
    Ok(esp_device(machine)?.is_some())
}

pub(super) fn write(machine: &Machine, args: &KernelArgs) -> Result<Written, Error> {
    let paths = &machine.paths;
    let Some(device) = esp_device(machine)? else { return Ok(Written::Nowhere) };
    let is_grub = bios::boot(paths).is_some();
    let name = if is_grub { ARGUMENTS } else { esp::ADDON };
    let wanted = match choose(args, efi::is_secure_boot(machine)?)? {
        Addon::None => None,
        Addon::Signed(_) if is_grub => Some(arguments_file(&args.command_line())),
        Addon::Unsigned(command_line) if is_grub => Some(arguments_file(&command_line)),
        Addon::Signed(file) => Some(file.to_vec()),
        Addon::Unsigned(command_line) => {
            let path = paths.at(esp::ADDON_STUB);
            Some(pe::addon(&fs::read(&path).map_err(Error::at(&path))?, &command_line).map_err(Error::AddonStub)?)
        }
    };
    let mount = |flags| Mounted::new(paths, &paths.at(&device), "vfat", flags);
    // FAT has no journal, so it is mounted for writing only if there is something to write.
    if mount(MsFlags::MS_RDONLY)?.read_optional(name)? == wanted {
        return Ok(Written::Unchanged);
    }
    mount(MsFlags::empty())?.replace(name, wanted.as_deref())?;
    if mount(MsFlags::MS_RDONLY)?.read_optional(name)? != wanted {
        return Err(Error::ReadBack(name));
    }
    Ok(Written::Changed)
}

/// Returns the device of the ESP, or `None` if the machine shares its host's kernel, or has neither UEFI nor GRUB.
fn esp_device(machine: &Machine) -> Result<Option<String>, Error> {
    let paths = &machine.paths;
    if !machine.owns_kernel || (bios::boot(paths).is_none() && efi::Variables::open(paths)?.is_none()) {
        return Ok(None);
    }
    Ok(next_boot(&inventory::scan(paths)?).map(str::to_owned))
}

/// Finds the ESP from which the machine will boot next. The installed data disk is preferred to the boot medium,
/// because the installation has put that disk first in the boot order.
fn next_boot(disks: &[Disk]) -> Option<&str> {
    let boot_media = disks.iter().filter(|disk| disk.is_boot_medium);
    for disk in super::plan::data_disks(disks).into_iter().chain(boot_media) {
        if let Contents::Corten(table) = &disk.contents
            && table.is_formatted(ESP)
            && let Some(partition) = table.find(ESP)
            && let Some(device) = disk.block.partition(partition.number)
        {
            return Some(device);
        }
    }
    None
}

fn choose(args: &KernelArgs, secure_boot: bool) -> Result<Addon<'_>, Error> {
    let Some(file) = &args.signed_addon else {
        return match (args.list.is_empty(), secure_boot) {
            (true, _) => Ok(Addon::None),
            (false, true) => Err(Error::UnsignedArguments),
            (false, false) => Ok(Addon::Unsigned(unsigned_command_line(args))),
        };
    };
    let program =
        pe::signed_addon(file, &args.command_line()).map_err(|error| Error::SignedAddon(error.to_string()))?;
    if !uki::is_native(&program) {
        return Err(Error::SignedAddon("is for another CPU architecture".to_owned()));
    }
    Ok(Addon::Signed(file))
}

/// Returns the configured arguments, followed by one that sends the kernel's own messages to a moved serial console.
fn unsigned_command_line(args: &KernelArgs) -> String {
    match early_console(&args.list).filter(|_| arch::NATIVE.is_pc) {
        Some(argument) => format!("{} {argument}", args.command_line()),
        None => args.command_line(),
    }
}

/// The kernel writes only to the first `ttyS` port on its command line, which is the image's. It does write to another
/// port of a PC if that is named by its I/O address, so this returns such an argument for the last configured port.
fn early_console(list: &[String]) -> Option<String> {
    if list.iter().any(|argument| argument == serial::OFF || argument.starts_with("console=uart")) {
        return None;
    }
    let port = list.iter().rev().find_map(|argument| argument.strip_prefix("console=ttyS"))?;
    let (number, options) = port.split_at(port.find(',').unwrap_or(port.len()));
    let address = match number {
        "1" => "0x2f8",
        "2" => "0x3e8",
        "3" => "0x2e8",
        _ => return None,
    };
    Some(format!("console=uart8250,io,{address}{options}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disks::uki::tests::{native, program};

    /// Makes a test program look signed.
    fn signed(mut file: Vec<u8>) -> Option<Vec<u8>> {
        // This offset in the PE header holds the size of the certificate table.
        file[236] = 8;
        Some(file)
    }

    #[test]
    fn a_moved_console_is_also_named_by_its_address() {
        for (list, expected) in [
            ("quiet console=tty1", None),
            ("console=ttyS1,115200n8", Some("console=uart8250,io,0x2f8,115200n8")),
            ("console=ttyS1 console=ttyS2", Some("console=uart8250,io,0x3e8")),
            ("console=ttyS1 console=ttyS0,9600", None),
            ("console=ttyS1 console=uart8250,io,0x2f8", None),
            ("console=ttyS1 corten.serial=off", None),
        ] {
            let arguments: Vec<String> = list.split(' ').map(str::to_owned).collect();
            assert_eq!(early_console(&arguments).as_deref(), expected, "{list}");
        }
    }

    #[test]
    fn secure_boot_needs_a_signed_addon_with_the_same_arguments() {
        // This section of an EFI program holds its kernel arguments. They are the same as `list` in most rows.
        let same = (".cmdline", "a=1 b");
        // The last column is a part of the resulting addon's debug text, or of the error.
        for (list, signed_addon, secure_boot, expected) in [
            ("", None, true, "None"),
            ("a=1 b", None, false, "Unsigned(\"a=1 b\")"),
            ("a=1 b", None, true, "Secure Boot is on"),
            ("a=1 b", signed(native(&[same])), true, "Signed("),
            ("a=1 b", signed(native(&[same])), false, "Signed("),
            ("a=1", signed(native(&[same])), true, "holds the arguments \"a=1 b\", which differ"),
            ("a=1 b", signed(native(&[])), true, "holds the arguments \"\""),
            ("a=1 b", signed(native(&[same, (".initrd", "files")])), true, "has a section .initrd"),
            // 0x014c is the PE machine type of 32-bit x86.
            ("a=1 b", signed(program(b"\x4c\x01", &[same])), true, "another CPU"),
            ("a=1 b", Some(native(&[same])), true, "has no signature"),
            ("a=1 b", Some(b"text".to_vec()), false, "machine.kernel.signedAddon is not an EFI program"),
        ] {
            let args = KernelArgs { list: list.split_whitespace().map(str::to_owned).collect(), signed_addon };
            let got = choose(&args, secure_boot).map_or_else(|error| error.to_string(), |addon| format!("{addon:?}"));
            assert!(got.contains(expected), "{list} {secure_boot}: {got}");
        }
    }
}
