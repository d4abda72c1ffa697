// The page that shows a run while it trains.
//
// It loads nothing but the events of its server, follows the reader's light or dark mode and fits a phone. It
// shares the style and the charts of the report.
#pragma once

#include <string>

namespace gossamer {

std::string live_page();

}  // namespace gossamer
