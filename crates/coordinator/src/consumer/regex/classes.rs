//! Sets of ASCII characters, including the classes that RE2/J knows by name. Topic names are ASCII, so the classes omit
//! all other characters.

/// A bit set with one bit per character.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Chars(u128);

const DIGITS: Chars = Chars::range('0', '9');
const UPPER: Chars = Chars::range('A', 'Z');
const LOWER: Chars = Chars::range('a', 'z');
const LETTERS: Chars = UPPER.union(LOWER);
const ALNUM: Chars = LETTERS.union(DIGITS);
const WORD: Chars = ALNUM.union(Chars::of("_"));
const SYMBOLS: Chars = Chars::of("$^`+<=>|~");

/// The non-ASCII characters that fold to ASCII letters: the long s and the Kelvin sign.
const FOLDED: [(u32, Chars); 2] = [(0x17f, Chars::of("sS")), (0x212a, Chars::of("kK"))];

impl Chars {
    pub const NONE: Self = Self(0);
    pub const ALL: Self = Self(u128::MAX);

    const fn range(from: char, to: char) -> Self {
        Self((u128::MAX << from as u32) & (u128::MAX >> (127 - to as u32)))
    }

    const fn of(text: &str) -> Self {
        let (bytes, mut bits, mut i) = (text.as_bytes(), 0, 0);
        while i < bytes.len() {
            bits |= 1 << bytes[i];
            i += 1;
        }
        Self(bits)
    }

    /// Returns an inclusive range of code points. With `fold`, it adds their case-insensitive equivalents.
    pub fn code_points(from: u32, to: u32, fold: bool) -> Self {
        let within =
            if from < 128 { Self((u128::MAX << from) & (u128::MAX >> (127 - to.min(127)))) } else { Self::NONE };
        if !fold {
            return within;
        }
        let beyond = FOLDED.iter().filter(|(sign, _)| (from..=to).contains(sign));
        beyond.fold(within.folded(), |all, (_, chars)| all.union(*chars))
    }

    pub const fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    pub const fn negated_if(self, negated: bool) -> Self {
        if negated { Self(!self.0) } else { self }
    }

    /// The upper and lower case of a letter are 32 bits apart.
    fn folded(self) -> Self {
        Self(self.0 | (self.0 & UPPER.0) << 32 | (self.0 & LOWER.0) >> 32)
    }

    /// Returns a Perl class such as `\d` by its letter, or `None` if there is no such class.
    pub fn perl(letter: char, fold: bool) -> Option<Self> {
        let chars = match letter.to_ascii_lowercase() {
            'd' => DIGITS,
            's' => Self::of("\t\n\x0c\r "),
            'w' => WORD,
            _ => return None,
        };
        Some(chars.folded_if(fold).negated_if(letter.is_ascii_uppercase()))
    }

    /// Returns a POSIX class such as `[:alpha:]` by the name between the colons.
    pub fn posix(name: &str, fold: bool) -> Option<Self> {
        let (negated, name) = negation(name);
        let chars = match name {
            "alnum" => ALNUM,
            "alpha" => LETTERS,
            "ascii" => Self::ALL,
            "blank" => Self::of("\t "),
            "cntrl" => Self::range('\0', '\x1f').union(Self::of("\x7f")),
            "digit" => DIGITS,
            "graph" => Self::range('!', '~'),
            "lower" => LOWER,
            "print" => Self::range(' ', '~'),
            "punct" => Self(Self::range('!', '~').0 & !ALNUM.0),
            "space" => Self::range('\t', '\r').union(Self::of(" ")),
            "upper" => UPPER,
            "word" => WORD,
            "xdigit" => DIGITS.union(Self::of("abcdefABCDEF")),
            _ => return None,
        };
        Some(chars.folded_if(fold).negated_if(negated))
    }

    /// Returns a Unicode class such as `\p{L}` by its general category or script. Control characters are omitted.
    pub fn unicode(name: &str, fold: bool) -> Option<Self> {
        let (negated, name) = negation(name);
        let chars = match name {
            "Any" => Self::ALL,
            "Common" => Self(Self::range(' ', '~').0 & !LETTERS.0),
            "L" | "Latin" => LETTERS,
            "Lu" if fold => LETTERS,
            "Lu" => UPPER,
            // RE2/J folds only those letters into `Ll` that have a third case form.
            "Ll" if fold => LOWER.union(Self::of("KS")),
            "Ll" => LOWER,
            "N" | "Nd" => DIGITS,
            "P" => Self(Self::range('!', '~').0 & !ALNUM.union(SYMBOLS).0),
            "Pc" => Self::of("_"),
            "Pd" => Self::of("-"),
            "Ps" => Self::of("([{"),
            "Pe" => Self::of(")]}"),
            "Po" => Self::of("!\"#%&'*,./:;?@\\"),
            "S" => SYMBOLS,
            "Sc" => Self::of("$"),
            "Sk" => Self::of("^`"),
            "Sm" => Self::of("+<=>|~"),
            "Z" | "Zs" => Self::of(" "),
            _ if NON_ASCII_CLASSES.contains(&name) => Self::NONE,
            _ => return None,
        };
        Some(chars.negated_if(negated))
    }

    fn folded_if(self, fold: bool) -> Self {
        if fold { self.folded() } else { self }
    }

    /// Returns the first and last character of each contiguous range.
    pub fn ranges(self) -> impl Iterator<Item = (u8, u8)> {
        let mut rest = self.0;
        std::iter::from_fn(move || {
            let from = (rest != 0).then(|| rest.trailing_zeros())?;
            let last = from + (rest >> from).trailing_ones() - 1;
            rest &= !(u128::MAX >> (127 - last));
            Some((from as u8, last as u8))
        })
    }
}

fn negation(name: &str) -> (bool, &str) {
    name.strip_prefix('^').map_or((false, name), |name| (true, name))
}

/// The Unicode categories and scripts that RE2/J 1.8 knows and that contain no printable ASCII character.
#[rustfmt::skip]
const NON_ASCII_CLASSES: &[&str] = &[
    "Arabic", "Armenian", "Avestan", "Balinese", "Bamum", "Batak", "Bengali", "Bopomofo", "Brahmi", "Braille",
    "Buginese", "Buhid", "C", "Canadian_Aboriginal", "Carian", "Cc", "Cf", "Cham", "Cherokee", "Co", "Coptic", "Cs",
    "Cuneiform", "Cypriot", "Cyrillic", "Deseret", "Devanagari", "Egyptian_Hieroglyphs", "Ethiopic", "Georgian",
    "Glagolitic", "Gothic", "Greek", "Gujarati", "Gurmukhi", "Han", "Hangul", "Hanunoo", "Hebrew", "Hiragana",
    "Imperial_Aramaic", "Inherited", "Inscriptional_Pahlavi", "Inscriptional_Parthian", "Javanese", "Kaithi",
    "Kannada", "Katakana", "Kayah_Li", "Kharoshthi", "Khmer", "Lao", "Lepcha", "Limbu", "Linear_B", "Lisu", "Lm",
    "Lo", "Lt", "Lycian", "Lydian", "M", "Malayalam", "Mandaic", "Mc", "Me", "Meetei_Mayek", "Mn", "Mongolian",
    "Myanmar", "New_Tai_Lue", "Nko", "Nl", "No", "Ogham", "Ol_Chiki", "Old_Italic", "Old_Persian",
    "Old_South_Arabian", "Old_Turkic", "Oriya", "Osmanya", "Pf", "Phags_Pa", "Phoenician", "Pi", "Rejang",
    "Runic", "Samaritan", "Saurashtra", "Shavian", "Sinhala", "So", "Sundanese",
    "Syloti_Nagri", "Syriac", "Tagalog", "Tagbanwa", "Tai_Le", "Tai_Tham", "Tai_Viet", "Tamil", "Telugu", "Thaana",
    "Thai", "Tibetan", "Tifinagh", "Ugaritic", "Unknown", "Vai", "Yi", "Zl", "Zp",
];
