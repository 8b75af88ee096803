//! Bindings to MIT's Kerberos library (RFC 2744), which is loaded when GSSAPI is configured. All unsafe code of the
//! crate is here, and it relies on these facts:
//!
//! - The library is never unloaded, so its function pointers stay valid.
//! - The types match its headers, which have not changed for `.so.2` since release 1.11.
//! - It is thread-safe. Names and credentials may be shared, because it locks them. A context is used through `&mut`.
//! - `Drop` releases each handle and buffer exactly once. Buffers are copied before that.
#![allow(unsafe_code)] // a C library

use std::error::Error;
use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::ptr::{null, null_mut};
use std::sync::{Arc, OnceLock};

use libloading::Library;

/// This is MIT's file name. Heimdal's library has another, and cannot be given a keytab.
#[cfg(not(all(target_os = "macos", target_arch = "aarch64")))]
const FILE: &str = "libgssapi_krb5.so.2";
/// Homebrew's build, because macOS itself ships Heimdal. On Intel Macs its structures are packed differently.
#[cfg(all(target_os = "macos", target_arch = "aarch64"))]
const FILE: &str = "/opt/homebrew/opt/krb5/lib/libgssapi_krb5.dylib";

/// Real Kerberos messages are shorter, even with all of a user's groups.
const TOKEN_BYTES_MAX: usize = 256 << 10;
const TEXTS_MAX: usize = 8;

const INITIATE: c_int = 1;
const ACCEPT: c_int = 2;
/// The server authenticates itself too.
const MUTUAL: u32 = 2;
const CONTINUE_NEEDED: u32 = 1;
/// Errors are in the upper half of a status.
const ERRORS: u32 = 0xffff_0000;
const MECHANISM_TEXT: c_int = 2;
const ROUTINE_TEXT: c_int = 1;

#[repr(C)]
struct Oid {
    length: u32,
    elements: *const c_void,
}

#[repr(C)]
struct OidSet {
    count: usize,
    elements: *const Oid,
}

#[repr(C)]
struct Buffer {
    length: usize,
    value: *mut c_void,
}

#[repr(C)]
struct StoreElement {
    key: *const c_char,
    value: *const c_char,
}

#[repr(C)]
struct Store {
    count: u32,
    elements: *const StoreElement,
}

const fn oid(der: &'static [u8]) -> Oid {
    Oid { length: der.len() as u32, elements: der.as_ptr().cast() }
}

const KRB5: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x12, 1, 2, 2];
const PRINCIPAL: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x12, 1, 2, 2, 1];
const SERVICE: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x12, 1, 2, 1, 4];

/// An opaque object of the library.
type Handle = *mut c_void;
type Status = u32;
type Release = unsafe extern "C" fn(*mut u32, *mut Handle) -> Status;

macro_rules! functions {
    ($($name:ident: $kind:ty,)*) => {
        struct Functions { $($name: $kind,)* }

        impl Functions {
            fn find(library: &Library) -> Result<Functions, libloading::Error> {
                // SAFETY: the types are those that the headers of the library have for these names.
                unsafe { Ok(Functions { $($name: *library.get::<$kind>(stringify!($name))?,)* }) }
            }
        }
    };
}

functions! {
    gss_import_name: unsafe extern "C" fn(*mut u32, *const Buffer, *const Oid, *mut Handle) -> Status,
    gss_display_name: unsafe extern "C" fn(*mut u32, Handle, *mut Buffer, *mut *const Oid) -> Status,
    gss_canonicalize_name: unsafe extern "C" fn(*mut u32, Handle, *const Oid, *mut Handle) -> Status,
    gss_acquire_cred_from: unsafe extern "C" fn(
        *mut u32, Handle, u32, *const OidSet, c_int, *const Store, *mut Handle, *mut c_void, *mut u32,
    ) -> Status,
    gss_init_sec_context: unsafe extern "C" fn(
        *mut u32, Handle, *mut Handle, Handle, *const Oid, u32, u32, *const c_void, *const Buffer, *mut c_void, *mut Buffer,
        *mut u32, *mut u32,
    ) -> Status,
    gss_accept_sec_context: unsafe extern "C" fn(
        *mut u32, *mut Handle, Handle, *const Buffer, *const c_void, *mut Handle, *mut c_void, *mut Buffer, *mut u32,
        *mut u32, *mut Handle,
    ) -> Status,
    gss_wrap: unsafe extern "C" fn(*mut u32, Handle, c_int, u32, *const Buffer, *mut c_int, *mut Buffer) -> Status,
    gss_unwrap: unsafe extern "C" fn(*mut u32, Handle, *const Buffer, *mut Buffer, *mut c_int, *mut u32) -> Status,
    gss_display_status: unsafe extern "C" fn(*mut u32, u32, c_int, *const Oid, *mut u32, *mut Buffer) -> Status,
    gss_release_buffer: unsafe extern "C" fn(*mut u32, *mut Buffer) -> Status,
    gss_release_name: Release,
    gss_release_cred: Release,
    gss_delete_sec_context: unsafe extern "C" fn(*mut u32, *mut Handle, *mut Buffer) -> Status,
    // These are in libkrb5, which the library loads.
    krb5_init_context: unsafe extern "C" fn(*mut Handle) -> i32,
    krb5_kt_default_name: unsafe extern "C" fn(Handle, *mut c_char, c_int) -> i32,
    krb5_free_context: unsafe extern "C" fn(Handle),
}

/// An error of the library.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The Kerberos error code, as the library's headers define it.
    pub code: i32,
    pub text: String,
}

fn functions() -> Result<&'static Functions, String> {
    static LOADED: OnceLock<Result<Functions, String>> = OnceLock::new();
    let load = || {
        if cfg!(target_feature = "crt-static") {
            let why = "Kerberos needs a system library, which this static binary cannot load; use one of the \
                       packages, or build it without --target …-musl";
            return Err(why.to_owned());
        }
        // SAFETY: loading this system library only runs its own initialization.
        let library = unsafe { Library::new(FILE) };
        let functions = library.and_then(|library| {
            let functions = Functions::find(&library);
            std::mem::forget(library);
            functions
        });
        functions.map_err(|error| {
            let error = error.source().map_or_else(|| error.to_string(), ToString::to_string);
            format!(
                "Kerberos needs MIT's library {FILE}; install it (Debian: apt-get install libgssapi-krb5-2, Fedora: dnf install \
                 krb5-libs): {error}"
            )
        })
    };
    LOADED.get_or_init(load).as_ref().map_err(Clone::clone)
}

/// Loads the library, or explains why it cannot be loaded.
pub fn load() -> Result<(), String> {
    functions().map(drop)
}

/// Returns the keytab that `KRB5_KTNAME` or `default_keytab_name` in krb5.conf names, or the library's built-in one.
pub fn default_keytab() -> Result<String, String> {
    let functions = functions()?;
    let (mut context, mut name) = (null_mut(), [0_u8; 4096]);
    // SAFETY: the context is used only if it was created, and freed once. The library writes at most the given length.
    let code = unsafe {
        let mut code = (functions.krb5_init_context)(&mut context);
        if code == 0 {
            code = (functions.krb5_kt_default_name)(context, name.as_mut_ptr().cast(), name.len() as c_int);
            (functions.krb5_free_context)(context);
        }
        code
    };
    match CStr::from_bytes_until_nul(&name) {
        Ok(name) if code == 0 => Ok(name.to_string_lossy().into_owned()),
        _ => Err(format!("keyTab is missing, and the default keytab cannot be read from krb5.conf (error {code})")),
    }
}

impl Functions {
    fn check(&self, status: Status, code: u32) -> Result<(), Failure> {
        if status & ERRORS == 0 {
            return Ok(());
        }
        let texts = [self.text(code, MECHANISM_TEXT), self.text(status, ROUTINE_TEXT)];
        let text = texts.into_iter().find(|text| !text.is_empty()).unwrap_or_default();
        Err(Failure { code: code.cast_signed(), text })
    }

    fn text(&self, of: u32, kind: c_int) -> String {
        let (mut texts, mut minor, mut more) = (Vec::new(), 0, 0);
        for _ in 0..if of == 0 { 0 } else { TEXTS_MAX } {
            let mut text = Out::new(self);
            // SAFETY: all pointers refer to local values.
            let status =
                unsafe { (self.gss_display_status)(&mut minor, of, kind, &oid(KRB5), &mut more, &mut text.buffer) };
            if status & ERRORS == 0 {
                texts.push(String::from_utf8_lossy(&text.copy()).into_owned());
            }
            if more == 0 || status & ERRORS != 0 {
                break;
            }
        }
        texts.join("; ")
    }
}

/// A buffer that the library fills and releases.
struct Out<'a> {
    functions: &'a Functions,
    buffer: Buffer,
}

impl<'a> Out<'a> {
    fn new(functions: &'a Functions) -> Out<'a> {
        Out { functions, buffer: Buffer { length: 0, value: null_mut() } }
    }

    fn copy(&self) -> Vec<u8> {
        if self.buffer.value.is_null() {
            return Vec::new();
        }
        // SAFETY: the library has filled the buffer, and it is released only on drop.
        unsafe { std::slice::from_raw_parts(self.buffer.value.cast::<u8>(), self.buffer.length) }.to_vec()
    }
}

impl Drop for Out<'_> {
    fn drop(&mut self) {
        // SAFETY: filled by the library or empty, and not used after this.
        unsafe { (self.functions.gss_release_buffer)(&mut 0, &mut self.buffer) };
    }
}

/// Wraps input that the library only reads.
fn buffer(bytes: &[u8]) -> Buffer {
    Buffer { length: bytes.len(), value: bytes.as_ptr().cast_mut().cast() }
}

/// An owned handle of the library.
struct Owned {
    handle: Handle,
    release: Release,
}

// SAFETY: names and credentials belong to no thread, and the library locks what it changes in them.
unsafe impl Send for Owned {}
// SAFETY: the same.
unsafe impl Sync for Owned {}

impl Drop for Owned {
    fn drop(&mut self) {
        // SAFETY: this is the only copy of the handle, and `release` is the function for its type.
        unsafe { (self.release)(&mut 0, &mut self.handle) };
    }
}

pub struct Name(Owned);

impl Name {
    /// Parses `name@REALM`. A name without a realm gets the default one.
    pub fn principal(text: &str) -> Result<Name, Failure> {
        Name::import(text, PRINCIPAL)
    }

    /// `krb5.conf` determines the realm and the host's canonical name, which may need DNS lookups.
    pub fn service(service: &str, host: &str) -> Result<Name, Failure> {
        Name::import(&format!("{service}@{host}"), SERVICE)
    }

    fn import(text: &str, kind: &'static [u8]) -> Result<Name, Failure> {
        let functions = functions()?;
        let mut name = Name(Owned { handle: null_mut(), release: functions.gss_release_name });
        let mut code = 0;
        // SAFETY: the text and its kind live until the call is over.
        let status =
            unsafe { (functions.gss_import_name)(&mut code, &buffer(text.as_bytes()), &oid(kind), &mut name.0.handle) };
        functions.check(status, code).map(|()| name)
    }

    /// Returns the canonical name with its realm.
    pub fn text(&self) -> Result<String, Failure> {
        let functions = functions()?;
        let mut full = Name(Owned { handle: null_mut(), release: functions.gss_release_name });
        let (mut code, mut text) = (0, Out::new(functions));
        // SAFETY: the name lives, and the new one is released by its owner.
        let status =
            unsafe { (functions.gss_canonicalize_name)(&mut code, self.0.handle, &oid(KRB5), &mut full.0.handle) };
        functions.check(status, code)?;
        // SAFETY: the same.
        let status = unsafe { (functions.gss_display_name)(&mut code, full.0.handle, &mut text.buffer, null_mut()) };
        functions.check(status, code)?;
        String::from_utf8(text.copy()).map_err(|_| Failure::from("the name is not UTF-8".to_owned()))
    }
}

/// A server's keys or a client's tickets.
pub struct Credential(Owned);

impl Credential {
    /// Returns a server's keys for `principal` from the keytab.
    pub fn keys(principal: &Name, keytab: &str) -> Result<Credential, Failure> {
        Credential::acquire(Some(principal), ACCEPT, &[("keytab", keytab)]).map(|(credential, _)| credential)
    }

    /// Returns a client's tickets from a cache (`ccache`) or from the KDC (`client_keytab`), and their lifetime in
    /// seconds.
    pub fn tickets(principal: Option<&Name>, store: &[(&str, &str)]) -> Result<(Credential, u32), Failure> {
        Credential::acquire(principal, INITIATE, store)
    }

    fn acquire(principal: Option<&Name>, usage: c_int, store: &[(&str, &str)]) -> Result<(Credential, u32), Failure> {
        let functions = functions()?;
        let text = |text: &str| CString::new(text).map_err(|_| Failure::from("a path contains a NUL byte".to_owned()));
        let texts =
            store.iter().map(|(key, value)| Ok((text(key)?, text(value)?))).collect::<Result<Vec<_>, Failure>>()?;
        let elements: Vec<StoreElement> =
            texts.iter().map(|(key, value)| StoreElement { key: key.as_ptr(), value: value.as_ptr() }).collect();
        let store = Store { count: elements.len() as u32, elements: elements.as_ptr() };
        let mechanism = oid(KRB5);
        let mechanisms = OidSet { count: 1, elements: &mechanism };
        let mut credential = Credential(Owned { handle: null_mut(), release: functions.gss_release_cred });
        let (mut code, mut lasts_s) = (0, 0);
        let name = principal.map_or(null_mut(), |name| name.0.handle);
        // SAFETY: the name, the texts and the sets live until the call is over.
        let status = unsafe {
            (functions.gss_acquire_cred_from)(
                &mut code,
                name,
                u32::MAX,
                &mechanisms,
                usage,
                if texts.is_empty() { null() } else { &store },
                &mut credential.0.handle,
                null_mut(),
                &mut lasts_s,
            )
        };
        functions.check(status, code).map(|()| (credential, lasts_s))
    }
}

/// The security context of one login, on either side.
pub struct Context {
    functions: &'static Functions,
    handle: Handle,
    side: Side,
}

enum Side {
    Client { tickets: Arc<Credential>, server: Name },
    Server { keys: Arc<Credential>, client: Option<Name> },
}

// SAFETY: a context is not bound to a thread, and it is only used through `&mut`.
unsafe impl Send for Context {}

impl Drop for Context {
    fn drop(&mut self) {
        // SAFETY: made by the library or null, and not used after this.
        unsafe { (self.functions.gss_delete_sec_context)(&mut 0, &mut self.handle, null_mut()) };
    }
}

/// The next message, and whether the peer is now authenticated.
pub struct StepOutput {
    pub token: Vec<u8>,
    pub is_complete: bool,
}

impl Context {
    pub fn client(tickets: Arc<Credential>, server: Name) -> Result<Context, Failure> {
        Ok(Context { functions: functions()?, handle: null_mut(), side: Side::Client { tickets, server } })
    }

    pub fn server(keys: Arc<Credential>) -> Result<Context, Failure> {
        Ok(Context { functions: functions()?, handle: null_mut(), side: Side::Server { keys, client: None } })
    }

    /// `token` is the peer's message. A client starts with an empty one.
    pub fn step(&mut self, token: &[u8]) -> Result<StepOutput, Failure> {
        check_length(token)?;
        let (functions, mut code, mut said) = (self.functions, 0, Out::new(self.functions));
        let token = buffer(token);
        let status = match &mut self.side {
            // SAFETY: credential and name live as long as this; the context is null at first, then what the library made of it.
            Side::Client { tickets, server } => unsafe {
                (functions.gss_init_sec_context)(
                    &mut code,
                    tickets.0.handle,
                    &mut self.handle,
                    server.0.handle,
                    &oid(KRB5),
                    MUTUAL,
                    0,
                    null(),
                    &token,
                    null_mut(),
                    &mut said.buffer,
                    null_mut(),
                    null_mut(),
                )
            },
            Side::Server { keys, client } => {
                let mut name = Name(Owned { handle: null_mut(), release: functions.gss_release_name });
                // SAFETY: the same; the client's name is released by its owner.
                let status = unsafe {
                    (functions.gss_accept_sec_context)(
                        &mut code,
                        &mut self.handle,
                        keys.0.handle,
                        &token,
                        null(),
                        &mut name.0.handle,
                        null_mut(),
                        &mut said.buffer,
                        null_mut(),
                        null_mut(),
                        null_mut(),
                    )
                };
                *client = (!name.0.handle.is_null()).then_some(name);
                status
            }
        };
        functions.check(status, code)?;
        Ok(StepOutput { token: said.copy(), is_complete: status & CONTINUE_NEEDED == 0 })
    }

    /// Returns the client's principal. It needs a server's complete context.
    pub fn peer(&self) -> Result<String, Failure> {
        match &self.side {
            Side::Server { client: Some(client), .. } => client.text(),
            _ => Err(Failure::from("the client is not authenticated yet".to_owned())),
        }
    }

    /// Signs a message against tampering.
    pub fn wrap(&mut self, message: &[u8]) -> Result<Vec<u8>, Failure> {
        let (mut code, mut out) = (0, Out::new(self.functions));
        // SAFETY: the context is complete, or the library says that it is not; the message lives until the call is over.
        let status = unsafe {
            (self.functions.gss_wrap)(&mut code, self.handle, 0, 0, &buffer(message), null_mut(), &mut out.buffer)
        };
        self.functions.check(status, code).map(|()| out.copy())
    }

    pub fn unwrap(&mut self, message: &[u8]) -> Result<Vec<u8>, Failure> {
        check_length(message)?;
        let (mut code, mut out) = (0, Out::new(self.functions));
        // SAFETY: the same.
        let status = unsafe {
            (self.functions.gss_unwrap)(
                &mut code,
                self.handle,
                &buffer(message),
                &mut out.buffer,
                null_mut(),
                null_mut(),
            )
        };
        self.functions.check(status, code).map(|()| out.copy())
    }
}

fn check_length(token: &[u8]) -> Result<(), Failure> {
    match token.len() > TOKEN_BYTES_MAX {
        true => Err(Failure::from(format!("a message of {} bytes is too long", token.len()))),
        false => Ok(()),
    }
}

impl From<String> for Failure {
    fn from(text: String) -> Failure {
        Failure { code: 0, text }
    }
}

/// Sets `KRB5_CONFIG`, where the library looks for its configuration, unless it is set already. It must be called
/// before any thread is started.
pub fn use_configuration(path: &str) -> Result<(), String> {
    const VARIABLE: &str = "KRB5_CONFIG";
    if std::env::var_os(VARIABLE).is_some() {
        return Ok(());
    }
    let threads = std::fs::read_dir("/proc/self/task")
        .map_err(|error| format!("set {VARIABLE} instead: /proc/self/task: {error}"))?;
    if threads.count() != 1 {
        return Err(format!("set {VARIABLE} instead: there are other threads already"));
    }
    // SAFETY: this is the only thread, so nothing reads the environment concurrently.
    unsafe { std::env::set_var(VARIABLE, path) };
    Ok(())
}
