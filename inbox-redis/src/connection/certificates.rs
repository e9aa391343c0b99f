//! Loads the TLS certificate files specified in a URL.

use std::{fs, io};

use inbox_core::{Error, ErrorKind, Result};
use redis::{Client, ClientTlsConfig, ConnectionInfo, TlsCertificates};

/// Reads the certificate files and checks that the driver accepts them for `server`. If `key` is `None`, the client
/// certificate file must also contain the private key.
pub(super) fn load(
    server: &ConnectionInfo,
    ca: Option<&str>,
    certificate: Option<&str>,
    key: Option<&str>,
) -> Result<TlsCertificates> {
    // The driver's errors do not say which file is invalid, so validate after adding each file.
    let check = |loaded: &TlsCertificates, files: &[&str]| match Client::build_with_tls(server.clone(), loaded.clone())
    {
        Ok(_) => Ok(()),
        Err(error) => Err(unusable(&files.join(" or "), io::Error::other(error))),
    };
    let mut loaded = TlsCertificates {
        client_tls: None,
        root_cert: None,
    };
    if let Some(ca) = ca {
        loaded.root_cert = Some(read(ca, "CERTIFICATE")?);
        check(&loaded, &[ca])?;
    }
    if let Some(certificate) = certificate {
        let key = key.unwrap_or(certificate);
        loaded.client_tls = Some(ClientTlsConfig {
            client_cert: read(certificate, "CERTIFICATE")?,
            client_key: read(key, "PRIVATE KEY")?,
        });
        check(&loaded, &[certificate, key])?;
    }
    Ok(loaded)
}

/// Returns `server` with these certificates.
pub(super) fn apply(certificates: &TlsCertificates, server: ConnectionInfo) -> Result<ConnectionInfo> {
    let client = Client::build_with_tls(server, certificates.clone());
    let client = client.map_err(|error| crate::error::command_error("use the certificates", error))?;
    Ok(client.get_connection_info().clone())
}

/// Reads a PEM file, and fails unless it has a section with the given `label`. Without this check, the driver would
/// treat a file of the wrong kind as an empty certificate list, and fail only during the TLS handshake.
fn read(path: &str, label: &str) -> Result<Vec<u8>> {
    let bytes = fs::read(path).map_err(|error| unusable(path, error))?;
    if !String::from_utf8_lossy(&bytes).contains(&format!(" {label}-----")) {
        let why = format!("it contains no {} in PEM format", label.to_lowercase());
        return Err(unusable(path, io::Error::other(why)));
    }
    Ok(bytes)
}

fn unusable(path: &str, error: io::Error) -> Error {
    let text = format!("could not load the TLS file {path}: {error}");
    Error::new(ErrorKind::InvalidInput, text).with_source(error)
}
