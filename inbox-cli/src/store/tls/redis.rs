//! The TLS parameters of redis-py and other Redis clients.

use super::{Driver, TlsReport};
use crate::store::parameters::{Parameters, flag, fold};

/// The URL parameters for certificate and key files. The Redis store understands these without translation.
const FILES: [&str; 3] = ["ssl_ca_certs", "ssl_certfile", "ssl_keyfile"];

/// Rewrites the URL `SCHEME:REST` for the Redis store. For example, `ssl=true` changes the scheme to `rediss`.
/// Removes the TLS parameters that are applied from `parameters`.
pub(crate) fn translate_redis(scheme: &str, rest: &str, parameters: &mut Parameters) -> (String, TlsReport) {
    let (address, query) = rest.split_once('?').unwrap_or((rest, ""));
    parameters.take_own(&FILES);
    let (protocol, topology) = scheme.split_at(scheme.find('+').unwrap_or(scheme.len()));
    let flags = match topology {
        "+unix" => [None, None],
        _ => ["ssl", "tls"].map(|name| parameters.take_flag(name).map(|(_, is_on)| is_on)),
    };

    let has_tls_scheme = matches!(protocol, "rediss" | "valkeys");
    let uses_tls = has_tls_scheme || flags.contains(&Some(true));
    let url = if uses_tls && !has_tls_scheme {
        format!("{protocol}s{topology}:{rest}")
    } else if !uses_tls && flags.contains(&Some(false)) {
        // The URL turns TLS off explicitly, so remove its certificate parameters. The Redis store would reject a
        // plaintext URL that has them.
        let is_file = |pair: &&str| FILES.contains(&pair.split('=').next().unwrap_or_default());
        let others: Vec<&str> = query.split('&').filter(|pair| !is_file(pair)).collect();
        format!("{scheme}:{address}?{}", others.join("&"))
    } else {
        format!("{scheme}:{rest}")
    };
    if uses_tls {
        // With TLS, the Redis store always verifies the certificate and the host name. Don't warn about parameters that
        // ask for exactly that.
        let is_required = |value: &str| matches!(&*fold(value), "required" | "certrequired");
        parameters.take("ssl_cert_reqs", |value| is_required(value).then_some(()));
        parameters.take("ssl_check_hostname", |value| flag(value).filter(|is_on| *is_on));
    }
    let report = TlsReport {
        driver: uses_tls.then_some(Driver::Redis),
        ..TlsReport::default()
    };
    (url, report)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::ignored::{self, Target};

    #[test]
    fn parameters_set_the_scheme_or_cause_a_warning() {
        for (url, expected_scheme, warns_about) in [
            ("redis://a?replicas=1", "redis", None),
            ("redis://a?ssl=false", "redis", None),
            ("redis://a?ssl=True&ssl_ca_certs=b", "rediss", None),
            ("valkey+cluster://a,b?tls=true", "valkeys+cluster", None),
            ("rediss://a?ssl=false", "rediss", None),
            (
                "rediss://a?ssl_cert_reqs=required&ssl_check_hostname=true",
                "rediss",
                None,
            ),
            ("rediss://a?ssl_cert_reqs=none", "rediss", Some("ssl_cert_reqs")),
            ("redis://a?ssl_cert_reqs=required", "redis", Some("ssl_cert_reqs")),
            ("redis+unix:///socket?ssl=true", "redis+unix", Some("ssl")),
        ] {
            let (scheme, rest) = url.split_once(':').unwrap();
            let mut parameters = Parameters::new(rest.split_once('?').unwrap().1);
            let (translated, report) = translate_redis(scheme, rest, &mut parameters);
            let ignored = ignored::warnings(parameters, Target::redis(scheme, rest));
            assert_eq!(translated, format!("{expected_scheme}:{rest}"));
            let names: Vec<_> = report
                .shortfall
                .iter()
                .chain(&ignored)
                .filter_map(|text| text.split('`').nth(1))
                .collect();
            assert_eq!(names, warns_about.as_slice(), "{url}");
        }
    }
}
