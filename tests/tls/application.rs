//! Builds and runs the programs in the folder `applications`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use inbox_test_servers::Certificates;

fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap()
}

/// Returns the first block of dependencies on a page of the guide that has this feature.
pub(crate) fn guide(page: &str, feature: &str) -> String {
    let text = fs::read_to_string(repository().join("docs/src").join(page)).unwrap();
    let mut blocks = text.split("```").filter_map(|block| block.strip_prefix("toml\n"));
    let block = blocks.find(|block| block.contains(&format!("{feature:?}")));
    block
        .unwrap_or_else(|| panic!("{page} lists no dependencies with {feature}"))
        .into()
}

pub(crate) struct Application {
    program: PathBuf,
    variable: Option<&'static str>,
}

impl Application {
    /// Each application is a workspace of its own, so that it gets no feature from ours.
    pub(crate) fn build(name: &str, source: &str, dependencies: &str) -> Self {
        let target = repository().join("target/tls");
        let folder = target.join(name);
        fs::create_dir_all(&folder).unwrap();
        let root = repository().display();
        let dependencies = dependencies.replace("../inbox", &root.to_string());
        let manifest = format!(
            "[workspace]\n\
             [package]\nname = 'with-{name}'\nedition = '2024'\n\
             [[bin]]\nname = '{name}'\npath = '{root}/tests/tls/applications/{source}'\n\
             {dependencies}"
        );
        fs::write(folder.join("Cargo.toml"), manifest).unwrap();
        // With the same versions, the applications share most of their builds.
        fs::copy(repository().join("Cargo.lock"), folder.join("Cargo.lock")).unwrap();
        // Through rustup, which then ignores the toolchain that the package of sqlx asks for.
        let mut cargo = Command::new("cargo");
        cargo.current_dir(folder).args(["build", "--target-dir"]).arg(&target);
        assert!(cargo.status().unwrap().success(), "{name} does not build");
        Self {
            program: target.join("debug").join(name),
            variable: None,
        }
    }

    /// Also sets this variable in its environment.
    pub(crate) const fn with_variable(mut self, name: &'static str) -> Self {
        self.variable = Some(name);
        self
    }

    /// The application trusts the file `ca.pem` in its folder.
    fn run(&self, url: &str, trusted: &Certificates) -> Output {
        let mut command = Command::new(&self.program);
        command.env_clear().env("URL", url).current_dir(trusted.folder());
        command.envs(self.variable.map(|name| (name, "1")));
        // The others have an option for it.
        if url.starts_with("rediss:") {
            command.env("SSL_CERT_FILE", "ca.pem");
        }
        command.output().unwrap()
    }

    #[track_caller]
    pub(crate) fn fails(&self, url: &str, trusted: &Certificates, words: &str) {
        let output = self.run(url, trusted);
        // A panic has another code.
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(words), "{output:?}");
    }

    #[track_caller]
    pub(crate) fn works_only_with(&self, url: &str, certificates: &Certificates) {
        self.fails(url, &Certificates::new(), "ertificate");
        let output = self.run(url, certificates);
        assert!(output.status.success(), "{output:?}");
        assert_eq!(String::from_utf8_lossy(&output.stdout), "processed\n");
    }
}
