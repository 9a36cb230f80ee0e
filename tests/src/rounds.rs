//! Iteration counts of the `abuse`, `durable` and `objects` suites: low by default, configurable for longer runs.

/// Returns `usual` multiplied by `QUARRY_ABUSE_TIMES`, which defaults to 1.
///
/// # Panics
/// If `QUARRY_ABUSE_TIMES` is not a number above zero.
#[must_use]
pub fn rounds(usual: usize) -> usize {
    let Ok(times) = std::env::var("QUARRY_ABUSE_TIMES") else { return usual };
    let times: usize =
        times.parse().ok().filter(|times| *times > 0).expect("QUARRY_ABUSE_TIMES is a number above zero");
    usual * times
}

/// Returns `quick`, or `rounds(usual)` if `QUARRY_ABUSE_TIMES` is set. It suits rounds that each take seconds.
#[must_use]
pub fn slow_rounds(quick: usize, usual: usize) -> usize {
    if std::env::var_os("QUARRY_ABUSE_TIMES").is_some() { rounds(usual) } else { quick }
}
