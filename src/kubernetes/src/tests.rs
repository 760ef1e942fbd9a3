//! Tests with made-up values. `jepsen/e2e/kubernetes/objects.sh` compares all objects of a real API
//! server with its JSON.

use prost::encoding::{WireType, encode_key, encode_varint};
use serde_json::json;

use super::*;

/// Encodes fields that have a length.
pub(crate) fn message(fields: &[(u32, &[u8])]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (number, value) in fields {
        encode_key(*number, WireType::LengthDelimited, &mut bytes);
        encode_varint(value.len() as u64, &mut bytes);
        bytes.extend(*value);
    }
    bytes
}

pub(crate) fn stored(api_version: &str, kind: &str, object: &[u8]) -> Vec<u8> {
    let type_meta = message(&[(1, api_version.as_bytes()), (2, kind.as_bytes())]);
    [PROTOBUF, &message(&[(1, &type_meta), (2, object)])].concat()
}

fn secret() -> Vec<u8> {
    let metadata = message(&[
        (1, b"login"),
        (2, b""),
        (3, b"shop"),
        (12, &message(&[(1, b"applied"), (2, b"hunter2")])),
    ]);
    stored(
        "v1",
        "Secret",
        &message(&[
            (1, &metadata),
            (2, &message(&[(1, b"password"), (2, b"hunter2")])),
            (99, b"hunter2"),
        ]),
    )
}

fn object(value: &[u8]) -> Object {
    match decode(value) {
        Content::Object(object) => object,
        other => panic!("{other:?}"),
    }
}

fn of(tree: Value) -> Object {
    Object { encoding: "JSON", tree }
}

#[test]
fn a_secret_shows_only_the_sizes_of_its_data_its_annotations_and_its_unknown_fields() {
    let secret = object(&secret());
    assert_eq!(
        (&secret.tree["data"]["password"], &secret.tree["#99"]),
        (&json!("aHVudGVyMg=="), &json!("hunter2"))
    );
    let hidden = "<redacted 7 B>";
    let metadata =
        json!({"name": "login", "namespace": "shop", "annotations": {"applied": hidden}});
    assert_eq!(
        secret.redacted(),
        json!({
            "apiVersion": "v1", "kind": "Secret", "metadata": metadata,
            "data": {"password": hidden}, "#99": hidden
        })
    );
}

#[test]
fn an_unknown_kind_has_metadata_and_numbered_fields() {
    let spec = message(&[(1, b"a"), (1, b"b")]);
    let tree = object(&stored(
        "example.com/v9",
        "Novel",
        &message(&[(1, &message(&[(1, b"n")])), (2, &spec)]),
    ))
    .tree;
    assert_eq!(
        (&tree["metadata"], &tree["#2"]),
        (&json!({"name": "n"}), &json!({"#1": ["a", "b"]}))
    );
}

#[test]
fn damaged_values_cause_no_panic() {
    let whole = secret();
    for at in PROTOBUF.len()..whole.len() {
        assert!(matches!(decode(&whole[..at]), Content::Damaged(_)), "cut at {at}");
        for byte in [0, 1, 0x7f, 0x80, 0xff] {
            let mut changed = whole.clone();
            changed[at] = byte;
            decode(&changed).object().map(|it| {
                (yaml(&it.redacted()), field_changes(it, &object(&whole), false), author(None, it))
            });
        }
    }
    let deep = (0..5000).fold(Vec::new(), |inner, _| message(&[(2, &inner)]));
    assert!(decode(&stored("example.com/v1", "Deep", &deep)).object().is_some());
    assert!(
        matches!(decode(&[CBOR, &[0xa1; 60], &[0; 61]].concat()), Content::Other),
        "maps as keys"
    );
    assert!(matches!(decode(&[CBOR, &[0x81; 100_000]].concat()), Content::Other));
}

#[test]
fn other_values_are_recognised() {
    assert!(matches!(decode(b"k8s:enc:kms:v1:vault:\xff:"), Content::Encrypted(how)
            if how == "kms, key vault"));
    assert!(matches!(decode(br#"{"kind": "apple"}"#), Content::Other));
    let cbor =
        b"\xd9\xd9\xf7\xa4\x44kind\x41K\x48metadata\xa0\x4aapiVersion\x42v1\x41x\x82\xd6\x41\xff\xf9\x38\x00";
    assert_eq!(
        object(cbor).tree,
        json!({"apiVersion": "v1", "kind": "K", "metadata": {}, "x": ["/w==", 0.5]})
    );
}

#[test]
fn yaml_has_no_control_characters() {
    let text = yaml(&json!({"a\u{1b}": "\u{1b}[2J\u{9b}\r\u{202e}", "b": ["1", 1]})).unwrap();
    assert!(
        !text.contains(|it: char| it.is_control() && it != '\n' || it == '\u{202e}')
            && text.ends_with("  - \"1\"\n  - 1\n"),
        "{text}"
    );
}

#[test]
fn keys_are_split_like_the_api_server_joins_them() {
    let parts = |key: &str| {
        ObjectKey::parse(key.as_bytes())
            .map(|it| format!("{} {} {:?} {}", it.root, it.resource, it.home(), it.name))
    };
    for (key, expected) in [
        ("/registry/pods/shop/a", r#"/registry/ pods Some("shop") a"#),
        ("/registry/namespaces/shop", r#"/registry/ namespaces Some("shop") shop"#),
        ("/registry/clusterroles/shop", "/registry/ clusterroles None shop"),
        ("/registry/services/specs/shop/a", r#"/registry/ services Some("shop") a"#),
        ("/registry/example.com/shop/a", "/registry/ shop.example.com None a"),
        ("/kubernetes.io/minions/a.b", "/kubernetes.io/ nodes None a.b"),
        (
            "/tenants/1/registry/example.com/things/shop/a",
            r#"/tenants/1/registry/ things.example.com Some("shop") a"#,
        ),
    ] {
        assert_eq!(parts(key).as_deref(), Some(expected));
    }
    for key in ["compact_rev_key", "/registry/health", "/registry/pods/a/b/c", "/"] {
        assert_eq!(parts(key), None);
    }
}

#[test]
fn items_of_lists_are_matched_by_their_names() {
    let old = of(json!({
        "list": [{"name": "a", "n": 1}, {"name": "b"}], "order": [{"name": "a"}, {"name": "b"}],
        "metadata": {"generation": 1}
    }));
    let new = of(json!({
        "list": [{"name": "c"}, {"name": "a", "n": 2}], "order": [{"name": "b"}, {"name": "a"}],
        "metadata": {"labels": {"x/y": "z"}}
    }));
    let fields: Vec<String> =
        field_changes(&old, &new, false).unwrap().into_iter().map(|it| it.field).collect();
    assert_eq!(fields, ["list[a].n", "list[b]", "list[c]", "order", "metadata.labels[x/y]"]);
}

#[test]
fn the_author_is_named_only_if_the_object_tells() {
    let version = |tree: Value, second_time: &str| {
        let mut version = of(tree);
        version.tree["metadata"]["managedFields"] = json!([
            {"manager": "first", "time": "1", "fieldsV1": {"f:spec": {"f:a": {}}}},
            {"manager": "second", "time": second_time, "fieldsV1": {"f:spec": {"f:b": {}}}},
        ]);
        version
    };
    let old = version(json!({"spec": {"a": 1, "b": 1}}), "1");
    let by = |tree, time| author(Some(&old), &version(tree, time)).managers.join(" ");
    assert_eq!(by(json!({"spec": {"a": 1, "b": 2}}), "2"), "second");
    assert_eq!(by(json!({"spec": {"a": 2, "b": 1}}), "1"), "first", "in the same second");
    assert_eq!(by(json!({"spec": {"a": 1}}), "1"), "", "a removal");
    let with_more = version(json!({"spec": {"a": 1, "b": 2, "replicas": 2}}), "2");
    assert!(author(Some(&old), &with_more).is_partial);
    assert_eq!(by(json!({"spec": {"a": 1, "b": 1, "node": "n"}}), "1"), "", "a binding");
}

fn custom_resource(spec: &str) -> Vec<u8> {
    format!(r#"{{"apiVersion":"a.b/v1","kind":"K","metadata":{{}},"spec":{spec}}}"#).into_bytes()
}

/// Returns a map of `count` fields with the same value, in JSON.
fn fields(count: usize, value: &str) -> String {
    let fields = Vec::from_iter((0..count).map(|number| format!(r#""{number:x}":{value}"#)));
    format!("{{{}}}", fields.join(","))
}

#[test]
fn a_value_that_would_expand_too_much_is_refused_in_each_encoding() {
    let lists = format!("[{}0]", "[[[[0]]]],".repeat(100_000));
    let containers = message(&[(2, b"")]).repeat(500_000);
    let raw_json = message(&[(1, lists.as_bytes())]);
    for value in [
        custom_resource(&lists),
        [CBOR, &[0x9f], &[0x81, 0x80].repeat(500_000), &[0xff]].concat(),
        stored("v1", "Pod", &message(&[(2, &containers)])),
        stored("apps/v1", "ControllerRevision", &message(&[(2, &raw_json)])),
    ] {
        assert!(matches!(decode(&value), Content::TooLarge(_)), "{:?}", &value[..20]);
    }
    assert!(matches!(decode(lists.as_bytes()), Content::Other));
}

#[test]
fn paths_and_indentation_are_not_repeated_without_a_limit() {
    let below_long_name = |value| format!(r#"{{"{}":{}}}"#, "n".repeat(9000), fields(9000, value));
    let nested =
        |value| format!("{}{}{}", r#"{"a":"#.repeat(120), fields(90_000, value), "}".repeat(120));
    for [old, new] in [["0", "1"].map(below_long_name), ["0", "1"].map(nested)] {
        let old = object(&custom_resource(&old));
        let new = object(&custom_resource(&new));
        assert!(field_changes(&old, &new, false).is_err());
        assert_eq!(author(Some(&old), &new), Author::default());
    }
    assert!(yaml(&object(&custom_resource(&nested("0"))).tree).is_err());
}

#[test]
fn an_ordinary_object_of_the_largest_size_is_shown() {
    let version = |port| {
        let rule = format!(r#"{{"host":"a.example.com","note":"[{{,:\"","ports":[80,{port}]}}"#);
        custom_resource(&fields(25_000, &rule))
    };
    assert!(version(443).len() > 1_500_000);
    let old = object(&version(443));
    let new = object(&version(8443));
    assert_eq!(field_changes(&old, &new, false).map(|changes| changes.len()), Ok(25_000));
    assert!(yaml(&new.tree).is_ok());
    object(&custom_resource(&format!("{:?}", "[{,".repeat(500_000))));
}

#[test]
fn a_plan_keeps_little_of_a_custom_resource() {
    let spec = format!(r#"{{"replicas":3,"ports":{}}}"#, fields(1000, "[]"));
    let value = custom_resource(&spec).into();
    let entry =
        restore::Entry::object(mainstay_proto::mvccpb::KeyValue { value, ..Default::default() });
    assert_eq!(entry.content.object().unwrap().tree["spec"], Value::Null);
}

/// Makes a frame of KEP-6264, whose body claims to have `length` bytes.
pub(crate) fn compressed(value: &[u8], length: usize) -> Vec<u8> {
    let mut body = Vec::new();
    encode_varint(length as u64, &mut body);
    let mut deflate = flate2::write::DeflateEncoder::new(body, flate2::Compression::fast());
    std::io::Write::write_all(&mut deflate, value).unwrap();
    framed(1, &deflate.finish().unwrap())
}

fn framed(algorithm: u8, body: &[u8]) -> Vec<u8> {
    let head = [frame::MAGIC, &[algorithm]].concat();
    let checksum = crc32c::crc32c(&[&head, body].concat());
    [&head, &checksum.to_le_bytes()[..], body].concat()
}

#[test]
fn a_compressed_object_is_the_same_object_unless_its_frame_is_wrong() {
    let plain = secret();
    let whole = compressed(&plain, plain.len());
    for value in [&whole, &framed(0, &plain)] {
        assert_eq!(object(value).tree, object(&plain).tree);
    }
    let mut flipped = whole.clone();
    *flipped.last_mut().unwrap() ^= 1;
    let cut = (frame::MAGIC.len()..whole.len()).map(|at| whole[..at].to_vec());
    let lengths = [0, plain.len() - 1, plain.len() + 1].map(|length| compressed(&plain, length));
    for value in cut.chain(lengths).chain([flipped, framed(2, &plain)]) {
        assert!(matches!(decode(&value), Content::Damaged(_)), "{value:?}");
    }
    assert!(matches!(decode(&compressed(&plain, usize::MAX)), Content::TooLarge(_)));
}

#[test]
fn the_key_of_kms_v2_is_the_one_in_its_envelope() {
    let envelope = message(&[(1, b"a:b"), (2, b"key/7"), (3, b"seed")]);
    let content = decode(&[b"k8s:enc:kms:v2:vault:", &envelope[..]].concat());
    assert!(matches!(&content, Content::Encrypted(how) if how == "kms vault, key key/7"));
}
