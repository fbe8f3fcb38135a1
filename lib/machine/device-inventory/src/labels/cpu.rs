//! The model and the instructions of the processor.
//!
//! node-feature-discovery asks the processor itself; here they come from /proc/cpuinfo, which has other names.

use super::Labels;

/// Flags of x86 whose label is the flag in capitals. Those that upstream leaves out by default are not listed.
const X86_SAME: &str = "adx avx avx2 avx512bw avx512cd avx512dq avx512er avx512f avx512ifma avx512pf avx512vbmi \
    avx512vl cldemote clzero cppc enqcmd flush_l1d fma4 fred fsrm fxsr gfni hle hypervisor ibpb ibrs ibs lam md_clear \
    movbe movdir64b movdiri mpx pconfig rdpru rtm serialize sev sev_es sev_snp sme sse4a stibp succor svm syscall tbm \
    tme tsxldtrk vaes vmx vpclmulqdq waitpkg wbnoinvd xgetbv1 xop xsave xsavec xsaveopt xsaves";

/// Beginnings of flags of x86 whose label also lacks the underscore: `avx512_vnni` is `AVX512VNNI`.
const X86_JOINED: [&str; 3] = ["amx_", "avx_", "avx512_"];
/// Flags with such a beginning that upstream does not know.
const X86_UNKNOWN: [&str; 2] = ["avx512_4fmaps", "avx512_4vnniw"];

const X86_RENAMED: [(&str, &str); 18] = [
    ("aes", "AESNI"),
    ("arch_capabilities", "IA32_ARCH_CAP"),
    ("cpb", "CPBOOST"),
    ("cx8", "CMPXCHG8"),
    ("fma", "FMA3"),
    ("fpu", "X87"),
    ("fxsr_opt", "FXSROPT"),
    ("ibt", "CETIBT"),
    ("lahf_lm", "LAHF"),
    ("lbrv", "LBRVIRT"),
    ("npt", "SVMNP"),
    ("nrip_save", "NRIPS"),
    ("sep", "SYSEE"),
    ("sha_ni", "SHA"),
    ("ssbd", "SPEC_CTRL_SSBD"),
    ("topoext", "TOPEXT"),
    ("user_shstk", "CETSS"),
    // The kernel drops the flag if it has not turned the feature on.
    ("xsave", "OSXSAVE"),
];

/// Upstream's names for `vendor_id` of x86 and `CPU implementer` of Arm.
const VENDORS: [(&str, &str); 12] = [
    ("GenuineIntel", "Intel"),
    ("AuthenticAMD", "AMD"),
    ("HygonGenuine", "Hygon"),
    ("CentaurHauls", "VIA"),
    ("0x41", "ARM"),
    ("0x42", "Broadcom"),
    ("0x43", "Cavium"),
    ("0x46", "Fujitsu"),
    ("0x4e", "NVIDIA"),
    ("0x50", "AMCC"),
    ("0x51", "Qualcomm"),
    ("0xc0", "Ampere"),
];

/// Adds the labels for one processor's paragraph of /proc/cpuinfo.
pub(super) fn add(labels: &mut Labels, cpuinfo: &str) {
    let field = |name: &str| {
        let mut fields = cpuinfo.lines().filter_map(|line| line.split_once(':'));
        fields.find(|(key, _)| key.trim() == name).map(|(_, value)| value.trim())
    };
    if let Some(vendor) = field("vendor_id").or_else(|| field("CPU implementer")) {
        let known = VENDORS.iter().find(|(id, _)| *id == vendor);
        labels.set("cpu-model.vendor_id", known.map_or("VendorUnknown", |(_, name)| name));
    }
    labels.set("cpu-model.family", field("cpu family").unwrap_or_default());
    labels.set("cpu-model.id", field("model").unwrap_or_default());
    let of_x86 = field("flags").unwrap_or_default().split_whitespace().flat_map(x86_names);
    let of_arm = field("Features").unwrap_or_default().split_whitespace().map(str::to_uppercase);
    for name in of_x86.chain(of_arm) {
        labels.flag(&format!("cpu-cpuid.{name}"), true);
    }
}

fn x86_names(flag: &str) -> impl Iterator<Item = String> {
    let is_joined = X86_JOINED.iter().any(|start| flag.starts_with(start)) && !X86_UNKNOWN.contains(&flag);
    let joined = is_joined.then(|| flag.replace('_', "").to_uppercase());
    let same = X86_SAME.split(' ').any(|same| same == flag).then(|| flag.to_uppercase());
    let renamed = X86_RENAMED.iter().find(|(old, _)| *old == flag).map(|(_, new)| (*new).to_owned());
    [joined, same, renamed].into_iter().flatten()
}
