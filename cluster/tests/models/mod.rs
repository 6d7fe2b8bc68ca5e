//! Protocol models for exhaustive checking with stateright.
#![allow(dead_code)] // each of the tests that share these models uses a part of them

pub mod agreement;
pub mod early_replies;
pub mod power;
pub mod recovery;
pub mod resume;
pub mod takeover;

use stateright::{Checker, Model};

/// Returns whether `property` holds in every reachable state, and the number of states visited.
pub fn holds<M>(model: M, property: &'static str) -> (bool, usize)
where
    M: Model + Send + Sync + 'static,
    M::State: Send + Sync + std::hash::Hash + Clone + std::fmt::Debug + PartialEq,
    M::Action: Send + Sync + Clone + std::fmt::Debug + PartialEq,
{
    let checker = model.checker().threads(2).spawn_bfs().join();
    (checker.discovery(property).is_none(), checker.unique_state_count())
}
