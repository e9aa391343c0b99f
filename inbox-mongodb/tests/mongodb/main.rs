//! Tests the store on real servers.
