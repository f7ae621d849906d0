//! One test per rule of the design that spans several commands.

mod bases;
mod creating;
mod ending;
mod nodes;
mod outcomes;
mod progress;
mod seeding;

use super::*;
use JobStatus as J;
use PlacementState as P;
