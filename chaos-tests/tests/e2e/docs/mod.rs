//! Checks the documentation against the product: the tutorials, the demo and the layering.

mod demo;
mod example_config;
mod host_resources;
mod layers;
mod tutorial;
