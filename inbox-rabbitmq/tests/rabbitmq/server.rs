//! The server that most tests share.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::sync::LazyLock;

use inbox_test_servers::{RabbitMq, free_port};

pub(crate) const MAX_MESSAGE_SIZE: usize = 1 << 20;

/// The port that requires TLS with a client certificate.
pub(crate) static TLS_PORT: LazyLock<u16> = LazyLock::new(free_port);

/// Its folder contains `ca.pem`, and `node.pem` and `node.key`, which serve both ends of a connection.
pub(crate) static SERVER: LazyLock<RabbitMq> = LazyLock::new(|| {
    RabbitMq::start_in(|folder| {
        create_certificates(folder);
        let (folder, port) = (folder.display(), *TLS_PORT);
        format!(
            "max_message_size = {MAX_MESSAGE_SIZE}\n\
             listeners.ssl.1 = 127.0.0.1:{port}\n\
             ssl_options.cacertfile = {folder}/ca.pem\n\
             ssl_options.certfile = {folder}/node.pem\n\
             ssl_options.keyfile = {folder}/node.key\n\
             ssl_options.verify = verify_peer\n\
             ssl_options.fail_if_no_peer_cert = true"
        )
    })
});

fn create_certificates(folder: &Path) {
    let signed = "-CA ca.pem -CAkey ca.key -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE";
    for (name, options) in [("ca", ""), ("node", signed)] {
        let arguments =
            format!("req -x509 -newkey rsa:2048 -nodes -subj /CN={name} -keyout {name}.key -out {name}.pem {options}");
        let output = Command::new("openssl")
            .args(arguments.split_whitespace())
            .current_dir(folder)
            .output()
            .unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
    // The server may run as another user.
    for file in ["ca.pem", "node.pem", "node.key"] {
        fs::set_permissions(folder.join(file), Permissions::from_mode(0o644)).unwrap();
    }
}
