//! The documents are true: the tutorials, the demo and the layers.

mod demo;
mod example_config;
mod layers;
mod tutorial;
