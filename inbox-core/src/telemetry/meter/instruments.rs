//! Counters, gauges and histograms that forward to every enabled version of the `metrics` crate. Each version has its
//! own global recorder.

/// Defines a wrapper type that forwards its methods to the type of the same name in each enabled `metrics` version.
macro_rules! instrument {
    ($type:ident: $($method:ident($value:ty)),*) => {
        #[derive(Debug)]
        pub(super) struct $type {
            #[cfg(feature = "metrics")]
            pub(super) v0_25: metrics::$type,
            #[cfg(feature = "metrics-0_24")]
            pub(super) v0_24: metrics_0_24::$type,
        }

        impl $type {$(
            pub(super) fn $method(&self, value: $value) {
                #[cfg(feature = "metrics")]
                self.v0_25.$method(value);
                #[cfg(feature = "metrics-0_24")]
                self.v0_24.$method(value);
            }
        )*}
    };
}

instrument!(Counter: increment(u64));
instrument!(Gauge: increment(f64), decrement(f64), set(f64));
instrument!(Histogram: record(f64));

/// Registers an instrument by calling `$macro` in each enabled `metrics` version. Note that the label expressions are
/// evaluated once per version.
macro_rules! register {
    ($type:ident, $macro:ident, $($arguments:tt)*) => {
        $crate::telemetry::meter::instruments::$type {
            #[cfg(feature = "metrics")]
            v0_25: metrics::$macro!($($arguments)*),
            #[cfg(feature = "metrics-0_24")]
            v0_24: metrics_0_24::$macro!($($arguments)*),
        }
    };
}

macro_rules! counter {
    ($($arguments:tt)*) => { $crate::telemetry::meter::instruments::register!(Counter, counter, $($arguments)*) };
}

macro_rules! gauge {
    ($($arguments:tt)*) => { $crate::telemetry::meter::instruments::register!(Gauge, gauge, $($arguments)*) };
}

macro_rules! histogram {
    ($($arguments:tt)*) => { $crate::telemetry::meter::instruments::register!(Histogram, histogram, $($arguments)*) };
}

/// Repeats each `describe_counter!`, `describe_gauge!` or `describe_histogram!` call for every enabled `metrics`
/// version.
macro_rules! describe_all {
    ($($macro:ident!($name:expr, $unit:ident, $text:literal);)*) => {$(
        #[cfg(feature = "metrics")]
        metrics::$macro!($name, metrics::Unit::$unit, $text);
        #[cfg(feature = "metrics-0_24")]
        metrics_0_24::$macro!($name, metrics_0_24::Unit::$unit, $text);
    )*};
}

pub(super) use {counter, describe_all, gauge, histogram, register};
