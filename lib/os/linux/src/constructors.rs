//! Static constructors that a linker script has taken out of `.init_array`, so that only their user pays for them.
#![allow(unsafe_code)]

use std::sync::Once;

unsafe extern "C" {
    static deferred_init_array_start: [extern "C" fn(); 0];
    static deferred_init_array_end: [extern "C" fn(); 0];
}

/// Runs them once, in the loader's order. Call it before any use of their library.
///
/// It is inlined so that only a program that calls it needs the symbols of `services/corten/constructors.ld`.
#[inline]
pub fn run_deferred() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let (start, end) = (&raw const deferred_init_array_start, &raw const deferred_init_array_end);
        for address in (start.expose_provenance()..end.addr()).step_by(size_of::<extern "C" fn()>()) {
            // SAFETY: between the symbols the linker has put only entries of `.init_array`. They are aligned pointers
            // to functions, which the loader has relocated, and those of a C++ compiler read no arguments.
            let constructor = unsafe { std::ptr::with_exposed_provenance::<extern "C" fn()>(address).read_volatile() };
            constructor();
        }
    });
}
