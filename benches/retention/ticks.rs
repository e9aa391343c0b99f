//! [`Ticks`]: tells how much of the processors' time the host of a virtual machine has given to others.
//!
//! A long run and its baseline are minutes apart, so their ratio means little unless both have lost the same share.

#[derive(Clone, Copy, Default)]
pub(crate) struct Ticks {
    all: u64,
    stolen: u64,
}

impl Ticks {
    /// Returns zeros on other systems than Linux.
    pub(crate) fn now() -> Self {
        const STOLEN: usize = 7;
        let text = std::fs::read_to_string("/proc/stat").unwrap_or_default();
        let words = text.split_whitespace().skip(1).take(STOLEN + 1);
        let ticks: Vec<u64> = words.filter_map(|word| word.parse().ok()).collect();
        Self {
            all: ticks.iter().sum(),
            stolen: ticks.get(STOLEN).copied().unwrap_or(0),
        }
    }

    pub(crate) fn percent_stolen_since(self, earlier: Self) -> u64 {
        100 * (self.stolen - earlier.stolen) / (self.all - earlier.all).max(1)
    }
}
