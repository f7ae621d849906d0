//! Makes a test binary that runs masters exit without running static destructors.

use std::ffi::{c_int, c_void};
use std::sync::Once;

unsafe extern "C" {
    /// From glibc. Like `atexit`, but the handler receives the exit status.
    fn on_exit(handler: extern "C" fn(c_int, *mut c_void), arg: *mut c_void) -> c_int;
}

extern "C" fn leave(status: c_int, _: *mut c_void) {
    // SAFETY: `_exit` takes no pointers and has no preconditions. It ends the process without running further handlers.
    unsafe { libc::_exit(status) }
}

/// Skips static destructors at exit, and keeps the test runner's exit status. Masters that still run after the last
/// test have RocksDB threads, which must not see RocksDB's statics destroyed.
pub(crate) fn without_destructors() {
    static ONCE: Once = Once::new();
    // SAFETY: `leave` has the signature that `on_exit` requires and, being a function, stays valid until exit. It never
    // dereferences its argument, so the null pointer is fine.
    ONCE.call_once(|| unsafe {
        on_exit(leave, std::ptr::null_mut());
    });
}
