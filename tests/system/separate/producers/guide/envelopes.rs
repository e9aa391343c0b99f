use serde::Deserialize;

#[derive(Deserialize)]
struct Nest<T> { data: T }

#[derive(Deserialize)]
struct MassTransit<T> { message: T }

/// A task's positional arguments, its keyword arguments, and its callbacks.
type Celery<T> = (serde::de::IgnoredAny, T, serde::de::IgnoredAny);
