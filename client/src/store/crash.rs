//! Failpoints of the store: named points at which a test kills the process or injects a bug.
//! They do nothing without the feature `failpoints`, which no release build has.

#[cfg(all(feature = "failpoints", not(debug_assertions)))]
compile_error!("the feature `failpoints` breaks the product on purpose: it exists in debug builds only");

/// Triggers the failpoint `name`, if a test has configured it.
#[inline]
pub(crate) fn step(name: &'static str) {
    #[cfg(feature = "failpoints")]
    fail::fail_point!(name);
    let _ = name;
}

/// Whether a test has injected the bug `name`, in order to prove that the test detects that bug.
#[inline]
pub(crate) fn broken(name: &'static str) -> bool {
    #[cfg(feature = "failpoints")]
    fail::fail_point!(name, |_| true);
    #[cfg(test)]
    if BROKEN.get() == name {
        return true;
    }
    let _ = name;
    false
}

#[cfg(test)]
thread_local! {
    /// The name of the bug that a unit test injects on its own thread.
    pub(super) static BROKEN: std::cell::Cell<&'static str> = const { std::cell::Cell::new("") };
}
