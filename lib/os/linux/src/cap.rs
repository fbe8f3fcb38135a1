//! Drops the capabilities (capabilities(7)) of a child process between fork and exec.
#![allow(unsafe_code)]

/// The highest capability number that fits into the kernel's 64-bit sets.
const LAST_POSSIBLE: u64 = 63;

/// The layout of struct __user_cap_header_struct (linux/capability.h).
#[repr(C)]
struct Header {
    version: u32,
    pid: i32,
}

/// The layout of struct __user_cap_data_struct, which holds 32 capabilities of each set.
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct Data {
    effective: u32,
    permitted: u32,
    inheritable: u32,
}

/// `_LINUX_CAPABILITY_VERSION_3`, in which the sets take two [`Data`] blocks.
const VERSION_3: u32 = 0x2008_0522;

/// Permanently restricts this process to the capabilities in `mask`: in the bounding, permitted, effective and
/// inheritable sets. The kernel removes the other capabilities from the ambient set too. Bit N of `mask` stands for
/// capability N. The function is async-signal-safe, because it is called between fork and exec.
pub fn restrict_to(mask: u64) -> std::io::Result<()> {
    for cap in 0..=LAST_POSSIBLE {
        let is_kept = (mask >> cap) & 1 == 1;
        if is_kept {
            continue;
        }
        // SAFETY: prctl with PR_CAPBSET_DROP takes a plain number.
        if unsafe { libc::prctl(libc::PR_CAPBSET_DROP, cap, 0, 0, 0) } != 0 {
            // EINVAL means that the kernel does not know this capability or any higher one.
            let error = std::io::Error::last_os_error();
            if error.raw_os_error() == Some(libc::EINVAL) {
                break;
            }
            return Err(error);
        }
    }
    // The PID 0 means the calling thread.
    let mut header = Header { version: VERSION_3, pid: 0 };
    let mut own = [Data::default(); 2];
    // SAFETY: header and data have the kernel's version 3 layout (two data blocks) and outlive the call.
    if unsafe { libc::syscall(libc::SYS_capget, &raw mut header, own.as_mut_ptr()) } != 0 {
        return Err(std::io::Error::last_os_error());
    }
    let low = (mask & 0xffff_ffff) as u32;
    let high = (mask >> 32) as u32;
    let set = |bits| Data { effective: bits, permitted: bits, inheritable: bits };
    // In a container, this process may lack some capabilities of the mask, and asking for those would fail.
    let data = [set(low & own[0].permitted), set(high & own[1].permitted)];
    // SAFETY: header and data have the kernel's version 3 layout (two data blocks) and outlive the call.
    if unsafe { libc::syscall(libc::SYS_capset, &raw const header, data.as_ptr()) } != 0 {
        return Err(std::io::Error::last_os_error());
    }
    Ok(())
}

/// Prevents exec from granting privileges (set-uid files, file capabilities).
pub fn no_new_privileges() -> std::io::Result<()> {
    // SAFETY: prctl with PR_SET_NO_NEW_PRIVS takes plain numbers.
    if unsafe { libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) } != 0 {
        return Err(std::io::Error::last_os_error());
    }
    Ok(())
}
