//! Released functions that forward to the current ones.

use crate::{
    Pairing, Rdma, SetUpError,
    rail::{PairState, RailEnd},
};

impl Rdma {
    /// [`Rdma::choose_rails`] for a peer without earlier connections.
    pub fn pair(&self, offers: &[RailEnd]) -> Result<Vec<Pairing>, SetUpError> {
        self.choose_rails(offers, |_| PairState::Untried)
    }
}
