//! The pages of the guide. Every Rust code block in them is a doctest: `cargo test -p guide --all-features`.
//!
//! Code blocks that need a server are only compiled. Blocks have no hidden lines, because GitHub would show them.
//!
//! A block in the language `rs` is a copy from a file in `examples`. It is compared with that file, and not compiled again.

macro_rules! pages {
    ($($name:ident: $file:literal,)*) => {
        #[cfg(test)]
        const COMPILED: &[&str] = &[$($file),*];

        $(
            #[cfg(all(doctest, feature = "programs"))]
            #[doc = include_str!(concat!("src/", $file))]
            pub struct $name;
        )*
    };
}

#[cfg(all(doctest, feature = "programs"))]
#[doc = include_str!("../README.md")]
pub struct Readme;

// The pages that have Rust code.
pages! {
    Claim: "claim.md",
    Service: "service.md",
    Order: "order.md",
    Outbox: "outbox.md",
    Testing: "testing.md",
    Jobs: "jobs.md",
    Monitoring: "monitoring.md",
    Deploying: "deploying.md",
    Upgrading: "upgrading.md",
    OwnTransaction: "own-transaction.md",
    Processing: "processing.md",
    Consumer: "consumer.md",
    Throughput: "throughput.md",
    HandlingFailures: "handling-failures.md",
    Producers: "producers.md",
    Payloads: "payloads.md",
    Cloudevents: "cloudevents.md",
    Enqueue: "enqueue.md",
    Timers: "timers.md",
    Schedules: "schedules.md",
    RateLimits: "rate-limits.md",
    Http: "http.md",
    Webhooks: "webhooks.md",
    Migrating: "migrating.md",
    Stores: "stores.md",
    StoresPostgresDrivers: "stores/postgres-drivers.md",
    BrokersKafka: "brokers/kafka.md",
    BrokersRabbitmq: "brokers/rabbitmq.md",
    BrokersSqs: "brokers/sqs.md",
    WritingAStore: "writing-a-store.md",
    WritingABroker: "writing-a-broker.md",
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::fs;
    use std::path::{Path, PathBuf};

    use inbox_test_support::markdown::{anchors, targets};

    use super::COMPILED;

    const MANUAL_WORD_LIMIT: usize = 10_000;

    fn read(page: &str) -> String {
        fs::read_to_string(source().join(page)).unwrap()
    }

    fn source() -> &'static Path {
        Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/src"))
    }

    fn pages() -> Vec<String> {
        targets(&read("SUMMARY.md"))
    }

    #[test]
    fn summary_lists_all_pages() {
        let listed = pages().into_iter().chain(["SUMMARY.md".into()]);
        let listed: BTreeSet<PathBuf> = listed.map(|page| source().join(page)).collect();
        assert_eq!(listed, files(source(), &["md"]).into_iter().collect());
    }

    /// Counts as `wc -w` does.
    fn words(file: PathBuf) -> usize {
        fs::read_to_string(file).unwrap().split_whitespace().count()
    }

    #[test]
    fn the_manual_stays_short() {
        let summary = read("SUMMARY.md");
        let (manual, _) = summary.split_once("# The operators' handbook").unwrap();
        let count: usize = targets(manual).iter().map(|page| words(source().join(page))).sum();
        assert!(
            count < MANUAL_WORD_LIMIT,
            "the manual has {count} words; move what few readers need to the reference"
        );
    }

    /// Returns the numbers in the text, such as `48,400` and `0.94`.
    fn figures(text: &str) -> BTreeSet<&str> {
        let runs = text.split(|c: char| !c.is_ascii_digit() && c != ',' && c != '.');
        let numbers = runs.map(|run| run.trim_matches([',', '.']));
        numbers.filter(|number| !number.is_empty()).collect()
    }

    fn section<'a>(page: &'a str, heading: &str) -> &'a str {
        let (_, rest) = page.split_once(&format!("\n## {heading}\n")).unwrap();
        rest.split("\n## ").next().unwrap()
    }

    #[test]
    fn figures_of_the_readme_are_those_of_the_performance_page() {
        let readme = read("../../README.md");
        let performance = read("performance.md");
        let peers = "Comparison with other libraries";
        for (summary, source) in [("Cost", "From a broker to PostgreSQL"), (peers, peers)] {
            let repeated = figures(section(&readme, summary));
            let measured = figures(section(&performance, source));

            assert!(repeated.len() >= 3, "{repeated:?}");
            let outdated: Vec<_> = repeated.difference(&measured).collect();
            assert!(outdated.is_empty(), "only the README has {outdated:?}");
        }
    }

    #[test]
    fn each_page_with_rust_code_is_compiled() {
        let mut with_code = pages();
        with_code.retain(|page| read(page).contains("```rust"));
        assert_eq!(with_code, COMPILED);
    }

    #[test]
    fn stores_and_brokers_have_the_same_headings() {
        let headings = |page: &str| -> Vec<String> {
            let text = read(page);
            text.lines()
                .filter(|line| line.starts_with("## "))
                .map(Into::into)
                .collect()
        };
        for store in ["mysql", "sqlite", "redis", "mongodb"] {
            assert_eq!(
                headings(&format!("stores/{store}.md")),
                headings("stores/postgres.md"),
                "{store}"
            );
        }
        for broker in pages().iter().filter(|page| page.starts_with("brokers/")) {
            assert_eq!(headings(broker), headings("brokers/kafka.md"), "{broker}");
        }
    }

    /// Returns the files of the repository with one of these extensions.
    fn files(folder: &Path, extensions: &[&str]) -> Vec<PathBuf> {
        let mut found = Vec::new();
        for entry in fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() && !path.ends_with("target") && !path.ends_with(".git") {
                found.extend(files(&path, extensions));
            } else if extensions
                .iter()
                .any(|wanted| path.extension() == Some(wanted.as_ref()))
            {
                found.push(path);
            }
        }
        found
    }

    fn repository() -> &'static Path {
        source().ancestors().nth(2).unwrap()
    }

    #[test]
    fn links_of_all_pages_lead_to_files_and_headings() {
        let all = files(repository(), &["md"]);
        assert!(all.len() > pages().len());
        let mut broken = Vec::new();
        for page in all {
            for target in targets(&fs::read_to_string(&page).unwrap()) {
                if !target.starts_with("https://") && !exists(&page, &target) {
                    broken.push(format!("{}: {target}", page.display()));
                }
            }
        }
        assert!(broken.is_empty(), "{broken:#?}");
    }

    /// Both files are formatted by rustfmt. Blank lines, comments and imports do not count.
    #[test]
    fn typed_job_takes_no_more_lines_than_in_river() {
        let is_code = |line: &&str| !line.is_empty() && !line.starts_with("//") && !line.starts_with("use ");
        let count = |path: &str| {
            read(&format!("../../{path}/typed_job.rs"))
                .lines()
                .filter(is_code)
                .count()
        };
        let (ours, rivers) = (count("examples"), count("benches/peers/river-rust"));
        assert!(ours <= rivers, "we need {ours} lines, and River needs {rivers}");
    }

    /// The built guide cannot link to the rest of the repository, so it names such files by their path.
    #[test]
    fn the_documents_that_the_guide_names_exist() {
        let mut count = 0;
        for page in pages() {
            let text = read(&page);
            let is_path = |span: &&str| span.contains('/') && !span.contains(char::is_whitespace);
            for path in text.split('`').filter(is_path).map(Path::new) {
                if path.extension() == Some("md".as_ref()) {
                    count += 1;
                    assert!(repository().join(path).exists(), "{page} names {}", path.display());
                }
            }
        }
        assert!(count > 10, "only {count} documents were found");
    }

    /// Remove this test when the crates are published.
    #[test]
    fn no_page_assumes_that_the_crates_are_published() {
        const DEAD_ENDS: [&str; 5] = [
            "](https://docs.rs/inbox",
            "crates.io/crates/inbox",
            "github.com/inbox-pattern",
            "cargo install inbox",
            r#""inbox-pattern", version"#,
        ];
        for file in files(repository(), &["md", "rs"])
            .iter()
            .filter(|file| !file.ends_with(file!()))
        {
            let text = fs::read_to_string(file).unwrap();
            let found = DEAD_ENDS.iter().find(|dead_end| text.contains(**dead_end));
            assert_eq!(found, None, "in {}", file.display());
        }
    }

    fn exists(page: &Path, target: &str) -> bool {
        let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
        let file = if file.is_empty() {
            page.to_owned()
        } else {
            page.with_file_name(file)
        };
        // The built guide contains only its own folder.
        let folder = if page.starts_with(source()) {
            source()
        } else {
            repository()
        };
        file.canonicalize()
            .is_ok_and(|file| file.starts_with(folder.canonicalize().unwrap()))
            && (anchor.is_empty() || anchors(&fs::read_to_string(file).unwrap()).contains(anchor))
    }

    #[test]
    fn every_picture_is_used() {
        let pictures: BTreeSet<String> = pages()
            .iter()
            .flat_map(|page| targets(&read(page)))
            .filter_map(|target| Some(target.split_once("images/")?.1.to_owned()))
            .collect();
        let files = fs::read_dir(source().join("images")).unwrap();
        let files: BTreeSet<_> = files
            .map(|file| file.unwrap().file_name().into_string().unwrap())
            .collect();
        assert_eq!(pictures, files);
    }

    /// Rustdoc would silently skip a Rust code block that is marked as another language.
    #[test]
    fn code_blocks_name_a_known_language() {
        let known =
            "rs rust rust,no_run rust,compile_fail,E0277 ini js python sh sql text toml yaml console".split(' ');
        for page in pages() {
            let text = read(&page);
            let fences = text.lines().filter_map(|line| line.strip_prefix("```"));
            for language in fences.step_by(2) {
                assert!(
                    known.clone().any(|known| known == language),
                    "{page} has a block of {language:?}"
                );
            }
        }
    }

    /// mdBook could include the files, but GitHub would not.
    #[test]
    fn copies_from_the_examples_are_up_to_date() {
        let examples = files(&repository().join("examples"), &["rs"]);
        let examples: Vec<_> = examples.iter().map(|file| fs::read_to_string(file).unwrap()).collect();
        for page in pages().into_iter().chain(["../../README.md".into()]) {
            for rest in read(&page).split("```rs\n").skip(1) {
                let copy = rest.split_once("\n```").unwrap().0;
                let is_current = examples.iter().any(|example| example.contains(copy));
                assert!(is_current, "no example has this block of {page}:\n{copy}");
            }
        }
    }

    /// Rustdoc hides lines that begin with `#`, but GitHub shows them.
    #[test]
    fn code_blocks_have_no_hidden_lines() {
        for page in pages() {
            let text = read(&page);
            let blocks = text
                .split("```rust")
                .skip(1)
                .filter_map(|rest| rest.split("\n```").next());
            for line in blocks.flat_map(str::lines) {
                assert!(!line.trim_start().starts_with("# "), "{page} has the line {line:?}");
            }
        }
    }
}
