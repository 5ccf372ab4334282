//! Says in plain words what is wrong and what to do, on the command line and in the browser.

pub mod lookup;
pub mod verdict;
