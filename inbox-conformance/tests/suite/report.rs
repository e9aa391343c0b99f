//! The report says which capabilities a store has, and measures its times.

use std::time::Duration;

use inbox_conformance::{Capability, Law, Options, Outcome, Report, Support, Work, run_with};

use crate::store::{Mistake, Store};

async fn report_of(mistake: Mistake, options: Options) -> Report {
    run_with(&options, async || Store::new(mistake)).await
}

fn assert_prints(report: &Report, text: &str) {
    assert!(report.to_string().contains(text), "no {text:?} in:\n{report}");
}

fn backlogs(report: &Report) -> Vec<(Work, usize, usize)> {
    let timings = report.timings().iter();
    timings
        .map(|timing| (timing.work, timing.small.backlog, timing.large.backlog))
        .collect()
}

#[tokio::test]
async fn correct_store_passes_on_one_thread() {
    let report = report_of(Mistake::None, Options::new().backlogs(1, 250)).await;
    assert!(report.failures().next().is_none(), "{report}");
    assert_prints(&report, "\n\nrequired rules:\npassed           first, together, once, ");
    assert_prints(&report, "\nnetwork          skipped; risk: after a broken connection");

    assert_eq!(report.support(Capability::PendingMessages), Some(Support::Passed));
    assert_eq!(report.support(Capability::WholeEnqueues), Some(Support::Absent));
    assert_prints(
        &report,
        "\n\noptional capabilities:\nanswers          passed\npending messages passed\n\
         whole enqueues   absent; without it, a caller that ignores a failed enqueue and commits can lose that message\n\
         checkpoints      passed\n",
    );

    let expected = [(Work::ClaimAndCommit, 1, 250), (Work::TakeAndSettle, 1, 250)];
    assert_eq!(backlogs(&report), expected, "{report}");
    let take = report.timings()[1];
    let [small, large] = [take.small, take.large].map(|measured| measured.per_message.as_secs_f64() * 1000.0);
    let line = format!(
        "\ntake and settle  {small:.3} ms with a backlog of 1, {large:.3} ms with a backlog of 250: ratio {:.1}",
        take.ratio()
    );
    assert_prints(&report, &line);
    assert!((take.ratio() * small - large).abs() < 1e-6, "{take:?}");
}

#[tokio::test]
async fn store_with_only_the_required_methods_conforms_and_lacks_every_capability() {
    let report = report_of(Mistake::HasNothingOptional, Options::new().backlogs(10, 20)).await;
    assert!(report.failures().next().is_none(), "{report}");
    for &capability in Capability::ALL {
        assert_eq!(report.support(capability), Some(Support::Absent), "{capability}");
        let line = format!("\n{capability:<17}absent; without it, {}\n", capability.without_it());
        assert_prints(&report, &line);
    }
    assert_eq!(backlogs(&report), [(Work::ClaimAndCommit, 10, 20)]);
    // So every law that a store may skip belongs to a capability, or needs another fixture.
    let skipped = report.laws().iter().filter(|law| law.outcome != Outcome::Passed);
    for law in skipped
        .map(|law| law.law)
        .filter(|law| !matches!(law, Law::KeyValue | Law::Network))
    {
        assert!(!required_laws().contains(&law), "{law}");
    }
}

#[tokio::test]
async fn summary_counts_the_laws_that_do_not_apply() {
    let options = Options::new().only([Law::Batches, Law::Answers, Law::Checkpoints]);
    let report = report_of(Mistake::HasNothingOptional, options).await;
    assert_prints(
        &report,
        "\ntests: 3 in total, 1 passed, 0 failed, 0 not verified, 2 not applicable\n",
    );
}

#[tokio::test]
async fn broken_law_fails_its_capability_and_no_other() {
    let options = Options::new().only([Law::Answers, Law::Park, Law::Take, Law::Checkpoints]);
    let report = report_of(Mistake::TakeDoesNotLease, options).await;
    let expected = [
        (Capability::Answers, Support::Passed),
        (Capability::PendingMessages, Support::Failed),
        (Capability::Checkpoints, Support::Passed),
    ];
    assert_eq!(report.capabilities().collect::<Vec<_>>(), expected, "{report}");
    assert_prints(
        &report,
        "\npending messages FAILED in take; without it, the broker redelivers",
    );
}

#[tokio::test]
async fn missing_capability_fails_if_the_fixture_promises_it() {
    let report = report_of(Mistake::LacksWhatItPromises, Options::new().only([Law::Checkpoints])).await;
    assert_eq!(report.support(Capability::Checkpoints), Some(Support::Failed));
    assert_prints(&report, "got:          `InboxStore::checkpoints` returns `None`");
}

#[tokio::test]
async fn some_laws_prove_no_capability_and_measure_nothing() {
    let report = report_of(Mistake::None, Options::new().only([Law::Park])).await;
    assert_eq!(report.support(Capability::PendingMessages), None);
    assert!(
        report
            .to_string()
            .ends_with("tests: 1 in total, 1 passed, 0 failed, 0 not verified, 0 not applicable"),
        "{report}"
    );
}

#[tokio::test]
async fn measurement_that_fails_does_not_fail_the_store() {
    let report = report_of(Mistake::RefusesGroupOfTimings, Options::new()).await;
    assert!(
        report.failures().next().is_none() && report.timings().is_empty(),
        "{report}"
    );
    assert_prints(
        &report,
        "time per message: not measured, because the run with backlogs of 100 and 10000",
    );
    assert_prints(&report, "the disk is full");
    assert_prints(&report, "\npending messages passed, but not tested by long_purge\n");
}

#[tokio::test(start_paused = true)]
async fn broken_store_is_not_measured() {
    let report = report_of(Mistake::SetupHangs, Options::new().time_limit(Duration::from_secs(1))).await;
    assert_prints(&report, "time per message: not measured, because a test failed");
}

fn required_laws() -> Vec<Law> {
    let is_required = |law: &Law| !Capability::ALL.iter().any(|capability| capability.laws().contains(law));
    Law::ALL.iter().copied().filter(is_required).collect()
}

#[test]
fn readme_lists_each_capability_with_its_laws() {
    let readme = include_str!("../../README.md").replace('\n', " ");
    let list = |laws: &[Law]| laws.iter().map(|law| format!("`{law}`")).collect::<Vec<_>>().join(", ");
    let required = format!("**Laws.** {}.", list(&required_laws()));
    assert!(readme.contains(&required), "{required}");
    let mut rest = readme.as_str();
    for capability in Capability::ALL {
        let row = format!(
            "| {capability} | {} | {} |",
            capability.without_it(),
            list(capability.laws())
        );
        rest = rest
            .split_once(&row)
            .unwrap_or_else(|| panic!("missing or too early: {row}"))
            .1;
    }
}

#[test]
fn readme_lists_the_required_laws() {
    let readme = include_str!("../../README.md");
    for law in required_laws() {
        let row = format!("| `{law}` | {} |", law.promise());
        assert!(readme.contains(&row), "{row}");
    }
}
