//! The number in an id is the documented one. Ordered ids sort by it, and are equal exactly if the plain ids are. The input is
//! `id|id`.
#![no_main]

use inbox_core::MessageId;
use inbox_core::for_consumers::ordered::{number_in, number_of, with_number};
use inbox_fuzz::parts;

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let [Some(first), Some(second)] = parts(input).map(read) else {
        return;
    };
    assert_eq!(first.plain == second.plain, first.ordered == second.ordered);
    if first.number.is_some() && second.number.is_some() && first.number != second.number {
        assert_eq!(first.number < second.number, first.ordered < second.ordered);
    }
});

struct Id {
    plain: MessageId,
    ordered: MessageId,
    /// As far as the ordered id keeps it.
    number: Option<u64>,
}

fn read(bytes: &[u8]) -> Option<Id> {
    let text = String::from_utf8_lossy(bytes);
    let number = number_in(&text);
    let plain = MessageId::from_bytes(bytes).ok()?;
    let is_uuid = text.eq_ignore_ascii_case(&plain.to_string());
    assert_eq!(number, documented_number(bytes).filter(|_| !is_uuid));

    let ordered = number.map_or(plain, |number| with_number(plain, number));
    let number = number.map(|number| if number < 1 << 47 { number } else { number >> 17 << 17 });
    if number.is_some() {
        assert_eq!(number_of(ordered), number);
    }
    Some(Id { plain, ordered, number })
}

fn documented_number(id: &[u8]) -> Option<u64> {
    let length = id.iter().rev().take_while(|byte| byte.is_ascii_alphanumeric()).count();
    let word = id[id.len() - length..].to_ascii_lowercase();
    let decimal = value(&word, b"0123456789").filter(|_| length > 0);
    decimal.or_else(|| time_of_ulid(&word))
}

fn time_of_ulid(word: &[u8]) -> Option<u64> {
    const DIGITS: &[u8] = b"0123456789abcdefghjkmnpqrstvwxyz";
    let (time, random) = word.split_at_checked(10)?;
    let is_whole = random.len() == 16 && random.iter().all(|byte| DIGITS.contains(byte));
    value(time, DIGITS).filter(|time| is_whole && *time < 1 << 48)
}

fn value(word: &[u8], digits: &[u8]) -> Option<u64> {
    word.iter().try_fold(0_u64, |value, byte| {
        let digit = digits.iter().position(|digit| digit == byte)?;
        value.checked_mul(digits.len() as u64)?.checked_add(digit as u64)
    })
}
