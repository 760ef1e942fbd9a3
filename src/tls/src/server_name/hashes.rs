//! Cipher suites that hash a masked ClientHello as the client has sent it.
//!
//! They rely on rustls passing each ClientHello to `update` in one piece.

use std::sync::LazyLock;

use rustls::crypto::hash::{Context, Hash, HashAlgorithm, Output};
use rustls::crypto::{CipherSuiteCommon, CryptoProvider};
use rustls::{SupportedCipherSuite, Tls12CipherSuite, Tls13CipherSuite};

use super::unmasked;

/// Returns a copy of `usual` whose cipher suites unmask the server name.
pub(crate) fn provider(usual: &CryptoProvider) -> CryptoProvider {
    let twin = |usual: &SupportedCipherSuite| {
        SUITES.iter().copied().find(|twin| twin.suite() == usual.suite())
    };
    let cipher_suites = usual.cipher_suites.iter().filter_map(twin).collect();
    CryptoProvider { cipher_suites, ..usual.clone() }
}

/// The twins of aws-lc's suites, which every runtime uses. They are leaked, because rustls needs
/// `'static` references.
static SUITES: LazyLock<Vec<SupportedCipherSuite>> =
    LazyLock::new(|| rustls::crypto::aws_lc_rs::ALL_CIPHER_SUITES.iter().map(unmasking).collect());

fn unmasking(suite: &SupportedCipherSuite) -> SupportedCipherSuite {
    let common = |usual: &CipherSuiteCommon| CipherSuiteCommon {
        hash_provider: Box::leak(Box::new(UnmaskingHash(usual.hash_provider))),
        ..*usual
    };
    match *suite {
        SupportedCipherSuite::Tls12(usual) => {
            let twin = Tls12CipherSuite { common: common(&usual.common), ..*usual };
            SupportedCipherSuite::Tls12(Box::leak(Box::new(twin)))
        }
        SupportedCipherSuite::Tls13(usual) => {
            let twin = Tls13CipherSuite { common: common(&usual.common), ..*usual };
            SupportedCipherSuite::Tls13(Box::leak(Box::new(twin)))
        }
    }
}

struct UnmaskingHash(&'static dyn Hash);

impl Hash for UnmaskingHash {
    fn start(&self) -> Box<dyn Context> {
        Box::new(UnmaskingContext(self.0.start()))
    }

    fn hash(&self, data: &[u8]) -> Output {
        self.0.hash(&unmasked(data))
    }

    fn output_len(&self) -> usize {
        self.0.output_len()
    }

    fn algorithm(&self) -> HashAlgorithm {
        self.0.algorithm()
    }
}

struct UnmaskingContext(Box<dyn Context>);

impl Context for UnmaskingContext {
    fn fork_finish(&self) -> Output {
        self.0.fork_finish()
    }

    fn fork(&self) -> Box<dyn Context> {
        Box::new(Self(self.0.fork()))
    }

    fn finish(self: Box<Self>) -> Output {
        self.0.finish()
    }

    fn update(&mut self, data: &[u8]) {
        self.0.update(&unmasked(data));
    }
}
