//! The platform that a binary was built for. Packages take their labels from the binary's header, not from the build machine.

use std::fs::File;
use std::io::Read;
use std::path::Path;

/// A platform, and its names in the package formats.
#[derive(Debug, PartialEq, Eq)]
pub struct Platform {
    /// As in `std::env::consts::OS`.
    pub os: &'static str,
    /// As in `std::env::consts::ARCH`.
    pub arch: &'static str,
    /// The architecture of Debian packages and of OCI images.
    pub debian: &'static str,
    pub wheel: &'static str,
    pub npm_os: &'static str,
    pub npm_cpu: &'static str,
}

const LINUX_X86: Platform =
    Platform { os: "linux", arch: "x86_64", debian: "amd64", wheel: "linux_x86_64", npm_os: "linux", npm_cpu: "x64" };
const LINUX_ARM: Platform =
    Platform { arch: "aarch64", debian: "arm64", wheel: "linux_aarch64", npm_cpu: "arm64", ..LINUX_X86 };
const MACOS_X86: Platform = Platform { os: "macos", wheel: "macosx_10_12_x86_64", npm_os: "darwin", ..LINUX_X86 };
const MACOS_ARM: Platform = Platform { os: "macos", wheel: "macosx_11_0_arm64", npm_os: "darwin", ..LINUX_ARM };

impl Platform {
    pub fn of(binary: &Path) -> Result<&'static Platform, String> {
        let mut header = [0; 20];
        let read = File::open(binary).and_then(|mut file| file.read_exact(&mut header));
        read.map_err(|error| format!("{}: {error}", binary.display()))?;
        Platform::of_header(header)
            .ok_or_else(|| format!("{} is not a Linux or macOS binary for x86-64 or 64-bit Arm", binary.display()))
    }

    fn of_header(header: [u8; 20]) -> Option<&'static Platform> {
        match header {
            // ELF has `e_machine` at byte 18.
            [0x7f, b'E', b'L', b'F', .., 62, 0] => Some(&LINUX_X86),
            [0x7f, b'E', b'L', b'F', .., 183, 0] => Some(&LINUX_ARM),
            // Mach-O has `cputype` after the magic number.
            [0xcf, 0xfa, 0xed, 0xfe, 7, 0, 0, 1, ..] => Some(&MACOS_X86),
            [0xcf, 0xfa, 0xed, 0xfe, 12, 0, 0, 1, ..] => Some(&MACOS_ARM),
            _ => None,
        }
    }

    /// Whether this machine runs the platform's binaries.
    pub fn is_native(&self) -> bool {
        (self.os, self.arch) == (std::env::consts::OS, std::env::consts::ARCH)
    }

    /// Debian packages and container images need a Linux binary.
    pub fn of_linux(binary: &Path) -> Result<&'static Platform, String> {
        match Platform::of(binary)? {
            platform if platform.os == "linux" => Ok(platform),
            _ => Err(format!("{} is not a Linux binary", binary.display())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_header_names_the_platform() {
        assert!(Platform::of(&std::env::current_exe().unwrap()).unwrap().is_native());
        let elf = Platform::of_header(*b"\x7fELF\x02\x01\x01\0\0\0\0\0\0\0\0\0\x03\0\xb7\0").unwrap();
        assert_eq!((elf.debian, elf.wheel, elf.npm_os), ("arm64", "linux_aarch64", "linux"));
        let mach_o = Platform::of_header(*b"\xcf\xfa\xed\xfe\x0c\0\0\x01\0\0\0\0\x02\0\0\0\x12\0\0\0").unwrap();
        assert_eq!((mach_o.wheel, mach_o.npm_os, mach_o.npm_cpu), ("macosx_11_0_arm64", "darwin", "arm64"));
        assert_eq!(Platform::of_header(*b"#!/bin/sh\nexec zwirn"), None);
    }
}
