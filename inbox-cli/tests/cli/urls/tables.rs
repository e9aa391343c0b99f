//! Which URLs each store accepts. Every URL names a private server, so a wrongly accepted one reaches nothing else.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use inbox_test_servers::{MongoDb, MySql, Postgres, Redis};

use super::{assert_both_accept, assert_both_reject};

/// `rejected` has the texts that each error must contain. `names` maps the placeholders in the URLs to their values.
#[track_caller]
fn check(names: &[(&str, String)], accepted: &[&str], rejected: &[(&str, &[&str])]) {
    let fill = |url: &str| (names.iter()).fold(url.to_owned(), |url, (name, value)| url.replace(name, value));
    for url in accepted {
        assert_both_accept(&fill(url));
    }
    for (url, texts) in rejected {
        assert_both_reject(&fill(url), texts);
    }
}

#[test]
#[rustfmt::skip]
fn postgres() {
    let server = Postgres::start();
    let names = [
        ("URL", server.url().replace('@', ":s3cret@")),
        ("HOST", format!("127.0.0.1:{}", server.port())),
        ("PORT", server.port().to_string()),
        ("DIR", server.socket_folder().display().to_string()),
    ];
    let accepted = [
        "URL",
        " PostgreSQL://postgres@HOST/postgres?&\n",
        "postgres://HOST?user=postgres&password=a@b&dbname=postgres&application_name=a&statement-cache-capacity=9",
        "postgres:///postgres?host=127.0.0.1&port=PORT&user=postgres",
        "postgres://postgres:s3cret@/postgres?host=DIR&port=PORT",
        "postgres://postgres@:PORT/postgres?host=DIR",
        "URL?options=-cgeqo%3Doff&options=-cjit%3Doff&options[search_path]=public&options%5Bwork_mem%5D=1MB",
        "URL?sslmode=prefer&sslmode=prefer&sslrootcert=&sslcert=&sslkey=",
        "URL?connect_timeout=15&channel_binding=prefer&gssencmode=disable&target_session_attrs=any",
    ];
    let rejected: &[(&str, &[&str])] = &[
        // Prisma, Neon, Supabase, SQLAlchemy and JDBC.
        ("URL?schema=s3cret", &["`schema`", "`options[search_path]=SCHEMA`", "leaves existing records behind"]),
        ("URL?sslmode=require&channel_binding=require", &["`channel_binding`", "`sslmode=verify-full`"]),
        ("URL?pgbouncer=true", &["`pgbouncer`", "remove it"]),
        ("URL?supa=base-pooler.x", &["`supa`", "remove it"]),
        ("URL?ssl=true", &["`ssl`", "`sslmode=verify-full`"]),
        ("URL?sslcert=s3cret", &["`sslcert`", "write `sslrootcert`"]),
        ("URL?password=a&currentSchema=s3cret", &["`currentSchema`"]),
        ("postgresql+asyncpg://postgres:s3cret@HOST", &["`postgres://`"]),
        ("jdbc:postgresql://HOST/postgres?password=s3cret", &["`jdbc:`"]),
        ("URL?target_session_attrs=read-write", &["`target_session_attrs`", "the primary"]),
        ("postgres://postgres:s3cret@HOST,HOST", &["several hosts"]),
        ("URL?host=127.0.0.1,127.0.0.1", &["several hosts"]),
        // Typos, wrong values and conflicts.
        ("URL?pasword=s3cret", &["`pasword`"]),
        ("URL?options[a=s3cret", &["`options[a`"]),
        ("URL?sslMode=s3cret", &["`sslMode`", "`sslmode=verify-full`"]),
        ("URL?sslmode=s3cret", &["`sslmode`", "`verify-full`"]),
        ("URL?port=s3cret", &["`port`"]),
        ("URL?hostaddr=s3cret", &["`hostaddr`"]),
        ("URL?statement-cache-capacity=s3cret", &["`statement-cache-capacity`"]),
        ("URL?sslmode=require&ssl-mode=disable", &["`ssl-mode`", "repeated"]),
        ("URL?sslmode=disable&sslrootcert=s3cret", &["`sslrootcert`", "needs TLS"]),
        ("URL?host=DIR&sslrootcert=s3cret", &["`sslrootcert`", "needs TLS"]),
        ("URL?host=DIR&hostaddr=127.0.0.1", &["`hostaddr`", "Unix socket"]),
        ("URL?sslrootcert=DIR/s3cret", &["`sslrootcert`", "cannot be read"]),
        ("URL?sslkey=-----BEGIN%20s3cret", &["`sslkey`", "not PEM text"]),
        // Passwords that are not percent-encoded, or follow a wrong separator.
        ("postgres://HOST/s3cret@HOST/postgres", &["%2F"]),
        ("postgres://HOST#s3cret@HOST/postgres", &["%23"]),
        ("postgres://HOST?s3cret=a@HOST/postgres", &["parameter 1", "%3F"]),
        ("URL?password=a&s3cret=b", &["parameter 2", "%26"]),
        ("URL?password:s3cret", &["parameter 1"]),
        ("URL?user=postgres;password=s3cret", &["`;` does not separate"]),
        ("URL;password=s3cret", &["`;` does not separate"]),
    ];
    check(&names, &accepted, rejected);
}

#[test]
#[rustfmt::skip]
fn mysql() {
    let server = MySql::start();
    let names = [
        ("URL", server.url()),
        ("HOST", format!("127.0.0.1:{}", server.port())),
        ("SOCKET", server.socket().display().to_string()),
    ];
    let accepted = [
        "URL",
        "mariadb://root@HOST/test?ssl-mode=DISABLED&ssl-ca=",
        "mysql://root@/test?socket=SOCKET",
        "URL?charset=utf8mb4&collation=utf8mb4_bin&timezone=%2B00:00&statement-cache-capacity=9",
    ];
    let rejected: &[(&str, &[&str])] = &[
        // PlanetScale, TiDB Cloud, Cloud SQL, ClearDB, SQLAlchemy and JDBC.
        ("URL?sslaccept=strict", &["`sslaccept`", "`ssl-mode=verify_identity`"]),
        (r#"URL?ssl={"rejectUnauthorized":true}"#, &["`ssl`", "`ssl-mode=verify_identity`"]),
        ("URL?ssl_ca=s3cret&ssl_verify_cert=true", &["`ssl_ca`", "`ssl-ca=FILE`"]),
        ("URL?unix_socket=s3cret", &["`unix_socket`", "`socket=PATH`"]),
        ("URL?reconnect=true", &["`reconnect`", "remove it"]),
        ("URL?sslcert=s3cret", &["`sslcert`", "write `ssl-ca`"]),
        ("URL?sslMode=REQUIRED", &["`sslMode`", "`ssl-mode=verify_identity`"]),
        ("URL?password=s3cret", &["`password`", "`//USER:PASSWORD@HOST`"]),
        ("mysql+pymysql://root:s3cret@HOST/test", &["`mysql://`"]),
        ("jdbc:mysql://HOST/test?password=s3cret", &["`jdbc:`"]),
        ("URL?database=s3cret", &["`database`", "leaves existing records behind"]),
        ("URL?ssl-mode=s3cret", &["`ssl-mode`", "`verify_identity`"]),
        ("URL?ssl-mode=disabled&ssl-ca=s3cret", &["`ssl-ca`", "needs TLS"]),
        ("URL?ssl-ca=s3cret", &["`ssl-ca`", "cannot be read"]),
        ("mysql://root:s3cret@HOST,HOST/test", &["several hosts"]),
        ("mysql://HOST/s3cret@HOST/test", &["%2F"]),
        ("URL;password=s3cret", &["`;` does not separate"]),
    ];
    check(&names, &accepted, rejected);
}

#[test]
#[rustfmt::skip]
fn redis() {
    let folder = tempfile::tempdir().unwrap();
    // The server may run as another user.
    fs::set_permissions(&folder, Permissions::from_mode(0o777)).unwrap();
    let socket = folder.path().join("socket").display().to_string();
    let server = Redis::start(&[&Redis::DURABLE[..], &["--unixsocket", &socket]].concat());
    let names = [("HOST", format!("127.0.0.1:{}", server.port())), ("SOCKET", socket)];
    let accepted = [
        "redis://HOST",
        "valkey://HOST/3?protocol=resp3&replicas=0&ssl_ca_certs=",
        "redis+unix://SOCKET?db=3",
        "unix://SOCKET",
    ];
    let rejected: &[(&str, &[&str])] = &[
        // Azure, Heroku and redis-py.
        ("redis://:s3cret@HOST?ssl=True", &["`ssl`", "`rediss://`"]),
        ("rediss://:s3cret@HOST?ssl_cert_reqs=none", &["`ssl_cert_reqs`", "`ssl_ca_certs=FILE`"]),
        ("redis://HOST?ssl_cert_reqs=required", &["`ssl_cert_reqs`", "`rediss://`"]),
        ("redis://HOST?db=3", &["`db`", "leaves existing records behind"]),
        ("redis://HOST?password=s3cret", &["`password`", "`//USER:PASSWORD@HOST`"]),
        ("redis://HOST?replica=1", &["`replica`"]),
        ("redis://HOST?replicas=s3cret", &["`replicas`", "a number"]),
        ("redis://HOST?replicas=1&replicas=0", &["`replicas`", "repeated"]),
        ("redis://HOST?protocol=s3cret", &["`protocol`"]),
        ("redis://HOST?sentinel_password=s3cret", &["`sentinel_password`"]),
        ("redis+sentinel://HOST/main?sentinel_password=a&s3cret=b", &["parameter 2"]),
        ("redis+cluster://HOST?invented=s3cret", &["`invented`"]),
        ("redis://HOST?ssl_ca_certs=s3cret", &["`ssl_ca_certs`", "`rediss`"]),
        ("rediss://HOST?ssl_ca_certs=s3cret#insecure", &["`ssl_ca_certs`", "`#insecure`"]),
        ("rediss://HOST?ssl_ca_certs=missing.pem", &["could not load the TLS file missing.pem"]),
        ("rediss://HOST?ssl_certfile=a.pem;password=s3cret", &["`;` does not separate"]),
        ("redis://HOST/s3cret@HOST", &["%2F"]),
    ];
    check(&names, &accepted, rejected);
}

#[test]
#[rustfmt::skip]
fn sqlite() {
    let folder = tempfile::tempdir().unwrap();
    let names = [("DIR", folder.path().display().to_string())];
    let accepted = ["sqlite:DIR/a.db", "sqlite://DIR/a.db?mode=rwc", "sqlite:DIR/a.db?mode=rw"];
    let rejected: &[(&str, &[&str])] = &[
        ("sqlite:DIR/b.db?mode=rw", &["`mode`", "does not exist"]),
        ("sqlite:DIR/a.db?mode=ro", &["`mode`"]),
        ("sqlite:DIR/a.db?mode=memory", &["`mode`"]),
        ("sqlite:DIR/a.db?key=s3cret", &["`key`"]),
        ("sqlite://", &["no path"]),
    ];
    check(&names, &accepted, rejected);
    let files = folder.path().read_dir().unwrap().map(|file| file.unwrap().file_name().into_string().unwrap());
    assert_eq!(files.filter(|name| !name.starts_with("a.db-")).collect::<Vec<_>>(), ["a.db"]);
}

#[test]
#[rustfmt::skip]
fn mongodb() {
    let server = MongoDb::start();
    let names = [("URL", server.url("shop")), ("HOST", server.address())];
    let accepted = [
        "URL",
        // Atlas and Cosmos DB.
        "URL?retryWrites=true&w=majority&appName=Cluster0",
        "MongoDB://HOST/shop?retrywrites=false&maxIdleTimeMS=120000&appName=@shop@&",
    ];
    let rejected: &[(&str, &[&str])] = &[
        // DocumentDB.
        ("URL?ssl=true&ssl_ca_certs=s3cret", &["`ssl_ca_certs`", "`tlsCAFile=FILE`"]),
        ("URL?invented=s3cret", &["`invented`", "invalid option"]),
        ("URL?maxPoolSiz=2", &["`maxPoolSiz`", "maxpoolsize"]),
        ("URL?w=1", &["`w=majority`"]),
        ("URL?appName=a&readPreference=a+s3cret", &["`readPreference`"]),
        ("URL?authMechanism=s3cret", &["`authMechanism`"]),
        ("URL?authMechanismProperties=A:a,s3cret", &["`authMechanismProperties`"]),
        ("URL?authMechanismProperties=A:a&s3cret=b", &["parameter 2"]),
        ("URL?tls=false&tlsCAFile=s3cret", &["`tlsCAFile`"]),
        ("URL?tlsCAFile=s3cret&tlsInsecure=true", &["`tlsInsecure`", "`tlsCAFile`"]),
        ("URL?tlsCAFile=s3cret&tlsAllowInvalidCertificates=true", &["`tlsAllowInvalidCertificates`"]),
        ("URL?appName=%é", &["not ASCII"]),
        ("mongodb://u:a@s3cret@HOST/shop", &["percent-encode"]),
        ("mongodb://HOST?s3cret=a@HOST/shop", &["parameter 1"]),
    ];
    check(&names, &accepted, rejected);
}
