//! Encrypts and authenticates objects on the client.
//!
//! Each object is an [age](https://age-encryption.org/v1) file with all keys as recipients, so any
//! one key decrypts it. Since a public key is enough to make such a file, the plaintext of a
//! *record* (a segment, the description of a base, or a waiver) also proves that its author had the
//! secret:
//!
//! ```text
//!   number of tags (1 byte) │ a tag of 32 bytes for each key │ the record
//!   tag = HMAC-SHA-256(HKDF-SHA-256(secret key in capital letters), name of the object │ 0 │ record)
//! ```
//!
//! The parts of a base need no tags, because the base's authenticated description has their hashes.
//! Plain `age -d` recovers them.

use std::io::{Read, Write};
use std::sync::Arc;

use age::secrecy::{ExposeSecret, SecretString};
use age::{DecryptError, Decryptor, Encryptor, IdentityFile};
use bytes::Bytes;
use hkdf::Hkdf;
use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;

use crate::{Defect, Error};

const AGE_MAGIC: &[u8] = b"age-encryption.org/v1\n";
const TAG_BYTES: usize = 32;
const KEYS_MAX: usize = 16;

/// The secret keys of an archive. The default value is empty, which means no encryption.
#[derive(Clone, Default)]
pub struct Keys(Arc<Vec<Key>>);

struct Key {
    secret: SecretString,
    identities: Vec<Box<dyn age::Identity + Send + Sync>>,
    mac: Hmac<Sha256>,
    /// Identifies the key without revealing anything about it.
    id: u64,
}

impl Key {
    /// Parses an age secret key, and derives the HMAC key and the key id from it.
    fn parse(line: &str) -> Option<Self> {
        let secret = line.to_ascii_uppercase();
        let identities = IdentityFile::from_buffer(secret.as_bytes()).ok()?.into_identities();
        let derived = Hkdf::<Sha256>::new(None, secret.as_bytes());
        let mut mac = [0; 32];
        let mut id = [0; 8];
        derived.expand(b"mainstay-archive tag", &mut mac).ok()?;
        derived.expand(b"mainstay-archive id", &mut id).ok()?;
        let mac = Hmac::new_from_slice(&mac).ok()?;
        let id = u64::from_be_bytes(id);
        Some(Self { secret: secret.into(), identities: identities.ok()?, mac, id })
    }

    /// Computes the HMAC that binds a record to its object name.
    fn tag(&self, name: &str, record: &[u8]) -> Hmac<Sha256> {
        self.mac.clone().chain_update(name).chain_update([0]).chain_update(record)
    }
}

impl Keys {
    /// Reads an identity file of age: one secret key on each line, and comments after `#`.
    ///
    /// # Errors
    /// If the file is invalid. The message never quotes the file, which holds secrets.
    pub fn parse(text: &str) -> Result<Self, String> {
        let lines = (1..).zip(text.lines().map(str::trim));
        let mut keys = Vec::new();
        for (number, line) in lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#')) {
            keys.push(Key::parse(line).ok_or_else(|| {
                format!(
                    "line {number} is not a secret key of age, which begins with AGE-SECRET-KEY-"
                )
            })?);
        }
        if !(1..=KEYS_MAX).contains(&keys.len()) {
            return Err(format!("it has {} keys, and must have 1 to {KEYS_MAX}", keys.len()));
        }
        let keys = Self(Arc::new(keys));
        keys.encryptor().ok_or("age cannot combine post-quantum keys with classic ones")?;
        Ok(keys)
    }

    /// Returns the text of an identity file with one new key.
    pub fn generate() -> String {
        #[expect(
            deprecated,
            reason = "the `age` of many distributions cannot read post-quantum keys yet"
        )]
        let key = age::x25519::Identity::generate();
        format!("# public key: {}\n{}\n", key.to_public(), key.to_string().expose_secret())
    }

    /// Tells whether objects are stored without encryption.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the ids of the keys, in ascending order.
    pub(crate) fn ids(&self) -> Vec<u64> {
        let mut ids: Vec<u64> = self.0.iter().map(|key| key.id).collect();
        ids.sort_unstable();
        ids
    }

    /// Returns an encryptor with all keys as recipients, or `None` if age cannot combine them.
    fn encryptor(&self) -> Option<Encryptor> {
        // age's recipients cannot be shared between threads, so build them anew for each call.
        let mut recipients = Vec::new();
        for key in self.0.iter() {
            let file = IdentityFile::from_buffer(key.secret.expose_secret().as_bytes()).ok()?;
            recipients.extend(file.to_recipients().ok()?);
        }
        Encryptor::with_recipients(recipients.iter().map(|it| &**it as &dyn age::Recipient)).ok()
    }

    pub(crate) fn encrypt(&self, plain: Bytes) -> Bytes {
        if self.is_empty() {
            return plain;
        }
        let encryptor = self.encryptor().expect("`parse` has tried it");
        let write = || {
            let mut writer = encryptor.wrap_output(Vec::with_capacity(plain.len() + 4096))?;
            writer.write_all(&plain)?;
            writer.finish()
        };
        write().expect("writes to memory succeed").into()
    }

    /// Decrypts an object, or returns it unchanged if there are no keys. With keys, a plaintext
    /// object is rejected as forged.
    pub(crate) fn decrypt(&self, name: &str, stored: Bytes) -> Result<Bytes, Error> {
        let is_encrypted = stored.starts_with(AGE_MAGIC);
        if self.is_empty() {
            return if is_encrypted { Err(Error::object(name, Defect::NoKey)) } else { Ok(stored) };
        }
        if !is_encrypted {
            return Err(Error::object(name, Defect::Forged));
        }

        let identities = self.0.iter().flat_map(|key| &key.identities);
        let read = || {
            let mut plain = Vec::new();
            Decryptor::new_buffered(&stored[..])?
                .decrypt(identities.map(|it| &**it as &dyn age::Identity))?
                .read_to_end(&mut plain)?;
            Ok(plain.into())
        };
        read().map_err(|error| match error {
            DecryptError::NoMatchingKeys => Error::object(name, Defect::NoKey),
            _ => Error::object(name, Defect::Damaged),
        })
    }

    /// Prepends one HMAC tag per key to a record, and encrypts the result. Without keys, returns
    /// the record unchanged.
    pub(crate) fn seal(&self, name: &str, record: Bytes) -> Bytes {
        if self.is_empty() {
            return record;
        }
        let mut plain = vec![u8::try_from(self.0.len()).expect("there are few keys")];
        for key in self.0.iter() {
            plain.extend_from_slice(&key.tag(name, &record).finalize().into_bytes());
        }
        plain.extend_from_slice(&record);
        self.encrypt(plain.into())
    }

    /// The inverse of `seal`: decrypts a record, and checks that one of its HMAC tags is valid for
    /// `name` and one of our keys.
    pub(crate) fn open(&self, name: &str, stored: Bytes) -> Result<Bytes, Error> {
        let plain = self.decrypt(name, stored)?;
        if self.is_empty() {
            return Ok(plain);
        }
        let (tags, record) = plain
            .split_first()
            .and_then(|(count, rest)| rest.split_at_checked(usize::from(*count) * TAG_BYTES))
            .ok_or_else(|| Error::object(name, Defect::Forged))?;
        let is_authentic = self.0.iter().any(|key| {
            let own = key.tag(name, record);
            tags.chunks(TAG_BYTES).any(|tag| own.clone().verify_slice(tag).is_ok())
        });
        if !is_authentic {
            return Err(Error::object(name, Defect::Forged));
        }
        Ok(plain.slice_ref(record))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(files: &[&str]) -> Keys {
        Keys::parse(&files.concat()).expect("keys")
    }

    fn problem(read: Result<Bytes, Error>) -> Defect {
        match read {
            Err(Error::Object { problem, .. }) => problem,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn each_key_opens_a_record_and_no_other_does() {
        let [a, b, c] = [(); 3].map(|()| Keys::generate());
        let stored = keys(&[&a, &b]).seal("name", "secret".into());
        for reader in [keys(&[&a]), keys(&[&b.to_lowercase()]), keys(&[&c, &b])] {
            assert_eq!(reader.open("name", stored.clone()).expect("it opens"), "secret");
        }
        for reader in [keys(&[&c]), Keys::default()] {
            assert_eq!(problem(reader.open("name", stored.clone())), Defect::NoKey);
        }
    }

    #[test]
    fn the_public_key_is_not_enough_to_forge_a_record() {
        let own = keys(&[&Keys::generate()]);
        let forger = keys(&[&Keys::generate()]);
        let tagged = forger.decrypt("", forger.seal("name", "forged".into())).expect("it opens");
        let forgeries = [
            "plain".into(),
            own.encrypt(tagged),
            own.encrypt("\0without tags".into()),
            own.encrypt(Bytes::new()),
            own.seal("another name", "moved".into()),
        ];
        for forgery in forgeries {
            assert_eq!(problem(own.open("name", forgery)), Defect::Forged);
        }
    }

    #[test]
    fn every_changed_byte_and_every_cut_is_noticed() {
        let keys = keys(&[&Keys::generate()]);
        let stored = keys.seal("name", "record".into());
        for at in 0..stored.len() {
            let mut changed = stored.to_vec();
            changed[at] ^= 1;
            problem(keys.open("name", changed.into()));
            problem(keys.open("name", stored.slice(..at)));
        }
    }

    #[test]
    fn a_bad_key_file_is_not_quoted() {
        for (text, start) in [("# only this\n", "it has 0 keys"), ("\npassword\n", "line 2 is not")]
        {
            let error = Keys::parse(text).err().expect("an error");
            assert!(error.starts_with(start) && !error.contains("password"), "{error}");
        }
    }
}
