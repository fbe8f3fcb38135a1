//! A seccomp filter that denies the system calls which no confined service makes, but kernel exploits often do.
#![allow(unsafe_code)]

use libc::{BPF_ABS, BPF_JEQ, BPF_JGE, BPF_JMP, BPF_JSET, BPF_LD, BPF_RET, BPF_W, c_long, sock_filter};

/// The CPU's `AUDIT_ARCH_` constant in linux/audit.h. 32-bit system calls have another value, and are all denied.
#[cfg(target_arch = "x86_64")]
const ARCH: u32 = 0xc000_003e;
#[cfg(target_arch = "aarch64")]
const ARCH: u32 = 0xc000_00b7;
/// Calls of x86's x32 ABI have the same [`ARCH`], but their numbers start at this value.
const X32: u32 = 0x4000_0000;

/// Offsets in `struct seccomp_data`. Both architectures are little-endian, so an argument's low half comes first.
const NUMBER_OFFSET: u32 = 0;
const ARCH_OFFSET: u32 = 4;
const FIRST_ARGUMENT_OFFSET: u32 = 16;
const SECOND_ARGUMENT_OFFSET: u32 = 24;

const DENIED: &[c_long] = &[
    // Other processes' memory and descriptors.
    libc::SYS_ptrace,
    libc::SYS_process_vm_readv,
    libc::SYS_process_vm_writev,
    libc::SYS_pidfd_getfd,
    // Namespaces, and ways around the mounts.
    libc::SYS_unshare,
    libc::SYS_pivot_root,
    libc::SYS_chroot,
    libc::SYS_open_by_handle_at,
    // The running kernel.
    libc::SYS_kexec_load,
    libc::SYS_kexec_file_load,
    libc::SYS_delete_module,
    libc::SYS_reboot,
    libc::SYS_acct,
    // Interfaces with a large attack surface.
    libc::SYS_bpf,
    libc::SYS_perf_event_open,
    libc::SYS_userfaultfd,
    libc::SYS_io_uring_setup,
    libc::SYS_add_key,
    libc::SYS_request_key,
    libc::SYS_keyctl,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_modify_ldt,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_iopl,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_ioperm,
];

/// Builds the classic BPF program for [`install`]. A jump skips `jt` instructions if its test is true, else `jf`.
pub fn filter() -> Vec<sock_filter> {
    let step = |code: u32, k, jt, jf| sock_filter { code: code as u16, jt, jf, k };
    let load = |offset| step(BPF_LD | BPF_W | BPF_ABS, offset, 0, 0);
    let fail = |errno: i32| step(BPF_RET, libc::SECCOMP_RET_ERRNO | errno.cast_unsigned(), 0, 0);
    let fail_if = |test, value, errno| [step(BPF_JMP | test, value, 0, 1), fail(errno)];
    let mut program = vec![load(ARCH_OFFSET), step(BPF_JMP | BPF_JEQ, ARCH, 1, 0), fail(libc::EPERM)];
    program.push(load(NUMBER_OFFSET));
    program.extend(fail_if(BPF_JGE, X32, libc::EPERM));
    program.extend(DENIED.iter().flat_map(|call| fail_if(BPF_JEQ, *call as u32, libc::EPERM)));
    // Allow setns only for network namespaces, because device-manager enters those of pods. The kernel still requires
    // CAP_SYS_ADMIN. Other calls skip the four instructions of this check.
    let allow = step(BPF_RET, libc::SECCOMP_RET_ALLOW, 0, 0);
    program.extend([step(BPF_JMP | BPF_JEQ, libc::SYS_setns as u32, 0, 4), load(SECOND_ARGUMENT_OFFSET)]);
    program.extend([step(BPF_JMP | BPF_JEQ, libc::CLONE_NEWNET.cast_unsigned(), 0, 1), allow, fail(libc::EPERM)]);
    // Deny clone3, because a filter cannot see its flags. Only ENOSYS makes the C library use clone instead.
    program.extend(fail_if(BPF_JEQ, libc::SYS_clone3 as u32, libc::ENOSYS));
    // Deny clone with CLONE_NEWUSER, because a process has all capabilities in a new user namespace. Other calls skip
    // the three instructions of this check.
    program.extend([step(BPF_JMP | BPF_JEQ, libc::SYS_clone as u32, 0, 3), load(FIRST_ARGUMENT_OFFSET)]);
    program.extend(fail_if(BPF_JSET, libc::CLONE_NEWUSER.cast_unsigned(), libc::EPERM));
    program.push(allow);
    program
}

/// Applies a program to the calling thread and all that it starts. Needs no_new_privs. Async-signal-safe.
pub fn install(program: &[sock_filter]) -> std::io::Result<()> {
    let program = libc::sock_fprog { len: program.len() as u16, filter: program.as_ptr().cast_mut() };
    let mode = libc::c_ulong::from(libc::SECCOMP_MODE_FILTER);
    // SAFETY: the kernel only reads the program, which outlives the call.
    if unsafe { libc::prctl(libc::PR_SET_SECCOMP, mode, &raw const program) } != 0 {
        return Err(std::io::Error::last_os_error());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use nix::errno::Errno;

    use super::*;

    #[test]
    fn denied_calls_fail_while_threads_and_programs_still_start() {
        let confined = || {
            crate::cap::no_new_privileges().unwrap();
            install(&filter()).unwrap();
            // Without the filter, `unshare(0)` would succeed, and `clone` with these flags would fail with EINVAL.
            let user_namespace = c_long::from(libc::CLONE_NEWUSER | libc::CLONE_FS);
            for (call, argument) in [(libc::SYS_unshare, 0), (libc::SYS_clone, user_namespace)] {
                // SAFETY: neither call has an effect, with or without the filter.
                let result = unsafe { libc::syscall(call, argument, 0, 0, 0, 0) };
                assert_eq!(Errno::result(result), Err(Errno::EPERM), "system call {call}");
            }
            // EBADF shows that the filter let the call through to the kernel.
            for (kind, expected) in
                [(libc::CLONE_NEWNET, Errno::EBADF), (libc::CLONE_NEWNS, Errno::EPERM), (0, Errno::EPERM)]
            {
                // SAFETY: the descriptor is invalid.
                assert_eq!(Errno::result(unsafe { libc::setns(-1, kind) }), Err(expected), "setns {kind:#x}");
            }
            std::thread::spawn(|| ()).join().unwrap();
            assert!(std::process::Command::new("/bin/true").status().unwrap().success());
        };
        std::thread::spawn(confined).join().unwrap();
    }
}
