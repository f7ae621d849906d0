//! The [failpoints](super::crash) that the crash tests visit, and the function that kills the process at one.

/// Every failpoint of a commit, in the order in which they are
/// passed: one before and one after each system call.
pub const PUBLISH_FAILPOINTS: &[&str] = &[
    "publish::begin",
    "publish::before_chmod_file",
    "publish::before_sync_file",
    "publish::after_sync_file",
    "publish::before_sync_tree_dir",
    "publish::after_sync_tree_dir",
    "publish::before_record_create",
    "publish::before_record_write",
    "publish::before_record_sync",
    "publish::before_record_rename",
    "publish::before_record_sync_dir",
    "publish::after_record",
    "publish::before_create_parent",
    "publish::after_create_parent",
    "publish::before_sync_parent",
    "publish::after_sync_parent",
    "publish::before_rename",
    "publish::after_rename",
    "publish::before_sync_final_parent",
    "publish::after_sync_final_parent",
    "publish::before_sync_staging",
    "publish::after_sync_staging",
    "publish::before_remove_staging",
    "publish::after_remove_staging",
];

/// The failpoints of a journal flush, in order.
pub const FLUSH_FAILPOINTS: &[&str] = &[
    "flush::before_sync_data",
    "flush::after_sync_data",
    "flush::before_append",
    "flush::after_append",
    "flush::after_sync_journal",
];

/// The failpoints of [`Store::begin`](super::Store::begin) for a new copy, in order.
pub const BEGIN_FAILPOINTS: &[&str] = &[
    "begin::before_create_folder",
    "begin::after_create_folder",
    "begin::before_record_create",
    "begin::before_record_write",
    "begin::before_record_sync",
    "begin::before_record_rename",
    "begin::before_record_sync_dir",
    "begin::after_record",
    "begin::after_journal",
    "begin::before_tree",
    "begin::before_allocate",
    "begin::after_allocate",
    "begin::after_tree",
];

/// The failpoints of a repair, in order.
pub const REPAIR_FAILPOINTS: &[&str] = &[
    "repair::after_allocate",
    "repair::after_write",
    "repair::after_copy",
    "repair::before_sync",
    "repair::before_rename",
    "repair::after_rename",
    "repair::before_record",
    "repair::after_record",
];

/// The failpoints of [`Store::delete`](super::Store::delete), in order.
pub const DELETE_FAILPOINTS: &[&str] = &[
    "delete::before_rename",
    "discard::after_rename",
    "discard::after_sync",
    "delete::before_record",
    "delete::after_record",
];

/// Makes the process kill itself with SIGKILL when it reaches the failpoint for the `nth` time. `last_act` runs just
/// before, for example to shut the filesystem down as a power loss would.
pub fn kill_at(name: &str, nth: usize, last_act: impl Fn() + Send + Sync + 'static) -> Result<(), String> {
    use std::sync::atomic::{AtomicUsize, Ordering};
    let left = AtomicUsize::new(nth);
    fail::cfg_callback(name, move || {
        if left.fetch_sub(1, Ordering::SeqCst) == 1 {
            last_act();
            let _ = rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::KILL);
            // The signal may not have been delivered yet, and this thread must do no more work.
            loop {
                std::thread::park();
            }
        }
    })
}
