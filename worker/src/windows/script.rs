//! Assembles a script, and seals the values that Azure's readers must not see.
//!
//! Anyone who may read a VM can read the source and the output of its Run Commands. Protected
//! parameters cannot be read, but Windows gets them on a command line, which is short and has its own
//! quoting. So the only protected parameter is a new key, and the values are encrypted with it.

use aes::Aes256;
use aes::cipher::block_padding::Pkcs7;
use aes::cipher::{BlockModeDecrypt as _, BlockModeEncrypt as _, KeyIvInit as _};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use oast_daemon::random;
use oast_daemon::secret::Secret;
use oast_model::windows::PowerShellValue;

const PRELUDE: &str = include_str!("scripts/prelude.ps1");
/// The prelude's parameter.
const KEY_PARAMETER: &str = "OastKey";

/// The key of one script. CBC is the mode that .NET Framework has. It needs no integrity, because
/// a caller who can change a Run Command controls the VM anyway.
#[derive(Clone)]
pub struct ScriptKey([u8; 32]);

impl std::fmt::Debug for ScriptKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ScriptKey")
    }
}

impl ScriptKey {
    pub(super) fn generate() -> ScriptKey {
        ScriptKey(random::bytes())
    }

    /// The expression that gives the script this text.
    pub(super) fn seal(&self, text: &str) -> PowerShellValue {
        let vector: [u8; 16] = random::bytes();
        let cipher = cbc::Encryptor::<Aes256>::new(&self.0.into(), &vector.into());
        let ciphertext = cipher.encrypt_padded_vec::<Pkcs7>(text.as_bytes());
        let sealed = STANDARD.encode([&vector[..], &ciphertext].concat());
        PowerShellValue::Code(format!("(Unprotect-Text '{sealed}')"))
    }

    /// Decrypts what the script has sealed.
    pub(super) fn open(&self, sealed: &str) -> Option<Vec<u8>> {
        let bytes = STANDARD.decode(sealed).ok()?;
        let (vector, ciphertext) = bytes.split_first_chunk::<16>()?;
        let cipher = cbc::Decryptor::<Aes256>::new(&self.0.into(), &(*vector).into());
        cipher.decrypt_padded_vec::<Pkcs7>(ciphertext).ok()
    }
}

/// A complete script.
#[derive(Clone, Debug)]
pub struct WindowsScript {
    /// Its source, in ASCII.
    pub text: String,
    /// The key, if it has sealed values or seals its output.
    pub key: Option<ScriptKey>,
}

impl WindowsScript {
    pub(super) fn new(statements: &str, key: Option<ScriptKey>) -> WindowsScript {
        WindowsScript {
            text: format!("{PRELUDE}\n{statements}"),
            key,
        }
    }

    /// The protected parameters of its Run Command. The first letter keeps the key from being read as
    /// a number.
    pub fn protected_parameters(&self) -> Vec<(String, Secret<String>)> {
        let parameter = |key: &ScriptKey| {
            let digits = key.0.map(|byte| format!("{byte:02x}")).concat();
            (KEY_PARAMETER.to_owned(), Secret::new(format!("k{digits}")))
        };
        self.key.iter().map(parameter).collect()
    }
}

/// A variable or a file.
pub(super) fn named_value(name: &str, value: PowerShellValue) -> PowerShellValue {
    PowerShellValue::Table(vec![("Name", name.into()), ("Value", value)])
}
