//! Tests that the reader uses every block of a file or refuses it, and never quotes its content.

use proptest::prelude::*;

use super::*;

// OpenSSL 3.0 has made these files from one P-256 key.
const CERTIFICATE: &str = include_str!("fixtures/certificate.pem");
const LIST: &str = include_str!("fixtures/list.pem");
const PKCS8: &str = include_str!("fixtures/pkcs8.pem");
const SEC1: &str = include_str!("fixtures/sec1.pem");
const PUBLIC: &str = include_str!("fixtures/public.pem");
const REQUEST: &str = include_str!("fixtures/request.pem");
const PKCS7: &str = include_str!("fixtures/pkcs7.pem");
const PARAMETERS: &str =
    "-----BEGIN EC PARAMETERS-----\nBggqhkjOPQMBBw==\n-----END EC PARAMETERS-----\n";

fn der(pem: &str) -> Vec<u8> {
    blocks::split(pem.as_bytes()).unwrap().remove(0).der
}

/// Returns one block in the forms that tools, editors and shells give it.
fn forms(pem: &str) -> Vec<Vec<u8>> {
    let texts = [
        pem.to_owned(),
        pem.trim_end().to_owned(),
        pem.replace('\n', "\r\n"),
        pem.replace('\n', "\r"),
        pem.replace('\n', " "),
        pem.replace('\n', "\n    "),
        pem.replacen('\n', "\nComment: mine\n\n", 1),
        format!("\u{feff}{pem}\0"),
        format!(" {pem}\x1a"),
        format!("\n0 s:CN = Zürich\n# -----BEGIN here\n{pem}\n"),
    ];
    texts.map(String::into_bytes).into_iter().chain([der(pem)]).collect()
}

#[test]
fn two_files_in_any_form_may_be_joined() {
    let joined = |pem| {
        let forms = forms(pem);
        let pairs = forms.iter().flat_map(|one| forms.iter().map(|two| [&one[..], two].concat()));
        Vec::from_iter(pairs)
    };
    for file in joined(LIST) {
        assert_eq!(revocation_lists(&file), Ok(vec![der(LIST).into(); 2]));
    }
    for file in joined(CERTIFICATE) {
        assert_eq!(authorities(&file), Ok(vec![der(CERTIFICATE).into(); 2]));
    }
    for file in joined(SEC1) {
        assert_eq!(private_keys(&file).map(|it| it.len()), Ok(2));
    }
}

#[test]
fn go_reads_only_blocks_whose_markers_have_lines_of_their_own() {
    let alike = Vec::from_iter(forms(CERTIFICATE).iter().map(|it| is_read_alike_by_go(it)));
    assert_eq!(alike, [true, true, true, false, false, false, true, false, false, true, false]);
}

#[test]
fn a_damaged_block_refuses_the_whole_file() {
    let utf16 = Vec::from_iter(LIST.encode_utf16().flat_map(u16::to_le_bytes));
    let damaged = [
        LIST[1..].into(),
        LIST[..LIST.len() / 2].into(),
        LIST.replace("-----", "\u{2014}\u{2013}").into(),
        LIST.replace('\n', "\\n").into(),
        LIST.replacen("X509 CRL", "X509", 1).into(),
        format!("# no newline{LIST}").into(),
        format!("list: {LIST}").into(),
        der(LIST)[..100].into(),
        der(LIST)[1..].into(),
        utf16,
    ];
    for damaged in damaged {
        for file in [[LIST.as_bytes(), &damaged].concat(), [&damaged, LIST.as_bytes()].concat()] {
            let lists = revocation_lists(&file);
            assert!(lists.is_err(), "{}", String::from_utf8_lossy(&file));
        }
    }
}

#[test]
fn a_ca_that_is_commented_out_is_not_trusted() {
    let commented: String = CERTIFICATE.lines().map(|line| format!("# {line}\n")).collect();
    assert_eq!(authorities(format!("{commented}{CERTIFICATE}").as_bytes()).unwrap().len(), 1);
}

#[test]
fn a_block_that_would_be_lost_is_refused_and_a_harmless_one_is_not() {
    let line = CERTIFICATE.lines().count() + 1;
    let misplaced = Error::Misplaced { line, found: "a revocation list" };
    assert_eq!(authorities(format!("{CERTIFICATE}{LIST}").as_bytes()), Err(misplaced));
    assert!(authorities(format!("{CERTIFICATE}{PKCS7}").as_bytes()).is_err());
    assert!(revocation_lists(format!("{LIST}{CERTIFICATE}").as_bytes()).is_err());

    let combined = format!("{PARAMETERS}{SEC1}{REQUEST}{CERTIFICATE}{PUBLIC}");
    assert_eq!(chain(combined.as_bytes()), Ok(vec![der(CERTIFICATE).into()]));
    assert_eq!(authorities(combined.as_bytes()), Ok(vec![der(CERTIFICATE).into()]));
    assert_eq!(private_keys(combined.as_bytes()).unwrap()[0].secret_der(), der(SEC1));
    assert_eq!(public_key(combined.as_bytes()).unwrap(), der(PUBLIC)[26..]);
    assert_eq!(private_key(format!("{SEC1}{PKCS8}").as_bytes()), Err(Error::SeveralKeys));
}

#[test]
fn a_key_is_known_by_its_structure() {
    let relabelled = PKCS8.replace("PRIVATE", "EC PRIVATE");
    assert!(matches!(private_keys(relabelled.as_bytes()).unwrap()[..], [PrivateKeyDer::Pkcs8(_)]));
    for encrypted in
        [include_str!("fixtures/encrypted-pkcs8.pem"), include_str!("fixtures/encrypted-sec1.pem")]
    {
        assert_eq!(private_keys(encrypted.as_bytes()), Err(Error::EncryptedKey));
    }
    assert_eq!(private_keys(CERTIFICATE.as_bytes()), Err(Error::NoKey));
}

proptest! {
    #[test]
    fn no_edit_of_one_place_hides_a_list(
        first in 0..11_usize,
        second in 0..11_usize,
        at: prop::sample::Index,
        removed in 0..4_usize,
        inserted in prop::collection::vec(any::<u8>(), 0..4),
    ) {
        let forms = forms(LIST);
        let mut file = [&forms[first][..], &forms[second]].concat();
        let at = at.index(file.len() - removed);
        file.splice(at..at + removed, inserted);
        if let Ok(lists) = revocation_lists(&file) {
            prop_assert_eq!(lists.len(), 2);
        }
    }
}
