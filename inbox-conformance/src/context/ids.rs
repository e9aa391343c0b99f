//! Builds the message ids, group names and effect names that tests use.

use inbox_core::{ConsumerGroup, MessageId};

pub(crate) fn nth_id(number: u64) -> MessageId {
    id_of(u128::from(number).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835) | 1)
}

pub(crate) fn effect_of(id: MessageId) -> String {
    format!("of {id}")
}

pub(crate) fn group_named(name: &str) -> ConsumerGroup {
    ConsumerGroup::new(name).unwrap_or_else(|error| panic!("the suite's group is invalid: {error}"))
}

pub(crate) fn id_of(bits: u128) -> MessageId {
    MessageId::from_uuid(inbox_core::uuid::Uuid::from_u128(bits))
        .unwrap_or_else(|error| panic!("the suite's id is invalid: {error}"))
}
