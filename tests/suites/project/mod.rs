//! Checks of the project itself: the imports between modules, and the test harness.

mod isolation;
mod layout;
mod nodes_harness;
