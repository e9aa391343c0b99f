//! Connects the consumer of the inbox pattern to RabbitMQ.

pub use lapin;
