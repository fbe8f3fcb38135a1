// Symbols that the prebuilt RocksDB needs besides LZ4 and Debian 12's libraries.

#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <cxxabi.h>
#include <exception>
#include <iostream>
#include <vector>

extern "C" void unsupported_codec() {
    std::fputs("RocksDB was asked for a compression other than LZ4\n", stderr);
    std::abort();
}
#include "codecs.h"

// It was compiled with GCC 14, whose libstdc++ has three functions more than GCC 12's.
#if _GLIBCXX_RELEASE < 13
// std::ios_base_library_init(), a marker. Including <iostream> above initializes the streams.
extern "C" void _ZSt21ios_base_library_initv() {}

// std::string::_M_replace_cold(): replaces text in place with a part of the same string.
extern "C" void _ZNSt7__cxx1112basic_stringIcSt11char_traitsIcESaIcEE15_M_replace_coldEPcmPKcmm(
    void*, char* at, size_t old_length, const char* text, size_t new_length, size_t tail_length) {
    const std::vector<char> copy(text, text + new_length);
    std::memmove(at + new_length, at + old_length, tail_length);
    std::copy(copy.begin(), copy.end(), at);
}
#endif

#if _GLIBCXX_RELEASE < 14
// Called when an exception leaves a noexcept function. Catching it lets the handler print it.
extern "C" void __cxa_call_terminate(void* exception) {
    if (exception) abi::__cxa_begin_catch(exception);
    std::terminate();
}
#endif
