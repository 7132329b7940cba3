//! Integration tests of the DVK. `../threads.rs` needs a process of its own.

mod common;

mod apart;
mod attached;
mod copies;
mod departures;
mod endings;
mod example;
mod futures;
mod fuzz;
mod hostile;
mod hosts;
mod links;
mod movable_senders;
mod moving;
mod mux;
mod primitives;
mod processes;
mod rights;
mod streams;
mod typed;
mod waiting;
