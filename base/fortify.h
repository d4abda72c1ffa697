// Turns on glibc's checks of buffer sizes. The build includes this file first in every source file.
//
// A compiler argument would apply to all targets, but glibc warns about this macro in those that are not
// optimized, and some compilers define it themselves.
#pragma once

#if defined(__OPTIMIZE__) && !defined(_FORTIFY_SOURCE)
#define _FORTIFY_SOURCE 2
#endif
