//! Runs the conformance suite.

use inbox_test_servers::mysql_url;

use crate::place::Place;

inbox_conformance::laws!(Place::on(&[mysql_url()]).await);

mod without_binary_log {
    inbox_conformance::laws!(super::Place::on(&[crate::database::WITHOUT_BINARY_LOG.url()]).await);
}
