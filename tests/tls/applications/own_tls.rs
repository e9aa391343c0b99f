//! Uses rustls itself, and leaves the choice of the provider to the features of that crate.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

use inbox::BoxError;
use inbox::redis::RedisInbox;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

/// Whoever comes first installs the provider, so the variable `STORE_FIRST` changes the order.
pub async fn around_the_store(expected: CryptoProvider) -> Result<(), BoxError> {
    let url = std::env::var("URL")?;
    let server = url.trim_start_matches("rediss://").parse()?;
    if std::env::var_os("STORE_FIRST").is_none() {
        ping(server, &expected)?;
    }
    crate::store::process_a_message(RedisInbox::connect(url).await?).await?;
    ping(server, &expected)
}

fn ping(server: SocketAddr, expected: &CryptoProvider) -> Result<(), BoxError> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file("ca.pem")?)?;
    let config = ClientConfig::builder()
        .with_root_certificates(roots)
        .with_no_client_auth();
    assert_eq!(format!("{:?}", config.crypto_provider()), format!("{expected:?}"));

    let connection = ClientConnection::new(config.into(), server.ip().into())?;
    let mut stream = StreamOwned::new(connection, TcpStream::connect(server)?);
    stream.write_all(b"PING\r\n")?;
    let mut reply = [0; 5];
    stream.read_exact(&mut reply)?;
    assert_eq!(&reply, b"+PONG");
    Ok(())
}
