//! Runs openraft's own storage test suite.

use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};
use tempfile::TempDir;

use super::*;

struct Builder;

impl StoreBuilder<TypeConfig, LogStore, StateMachineStore<Chain>, (TempDir, Store)> for Builder {
    async fn build(
        &self,
    ) -> Result<((TempDir, Store), LogStore, StateMachineStore<Chain>), StorageError<TypeConfig>> {
        let directory = tempfile::tempdir().unwrap();
        let store = open(directory.path());
        let (log, machine) = (
            store.take_log_store().unwrap(),
            store.state_machine(Chain::default()).unwrap(),
        );
        Ok(((directory, store), log, machine))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn store_passes_the_openraft_storage_test_suite() {
    Suite::test_all(Builder).await.unwrap();
}
