// Lists the ways to falsify one field of a control message. The fields come from the .proto files, so a new
// field or message needs no change here.
#pragma once

#include <fmt/format.h>
#include <google/protobuf/descriptor.pb.h>
#include <google/protobuf/dynamic_message.h>

#include <cmath>
#include <cstdio>
#include <functional>
#include <limits>
#include <memory>
#include <set>
#include <string>
#include <vector>

#include "base/check.h"

namespace gossamer::protocol_test {

using google::protobuf::FieldDescriptor;
using DynamicMessage = google::protobuf::Message;

// The generated classes use the lite runtime, which lacks reflection. This provides equivalents that have it.
class Schemas {
 public:
  // Reads the .proto files of the source tree with the compiler `protoc`.
  Schemas(const std::string& protoc, const std::string& source_root) {
    const std::string command = fmt::format(
        "cd '{}' && '{}' --include_imports --descriptor_set_out=/dev/stdout $(find gossip runtime -name "
        "'*.proto')",
        source_root, protoc);
    std::FILE* const output = ::popen(command.c_str(), "r");
    google::protobuf::FileDescriptorSet files;
    GOSSAMER_CHECK(output && files.ParseFromFileDescriptor(::fileno(output)) && ::pclose(output) == 0,
                   "protoc has failed");
    for (const auto& file : files.file()) pool_.BuildFile(file);
  }

  // Returns null if `bytes` are not a message of that type.
  std::unique_ptr<DynamicMessage> parse(const std::string& type, const std::string& bytes) {
    const auto* const descriptor = pool_.FindMessageTypeByName(type);
    GOSSAMER_CHECK(descriptor, "no .proto file declares this type");
    std::unique_ptr<DynamicMessage> message(factory_.GetPrototype(descriptor)->New());
    if (!message->ParseFromString(bytes)) return nullptr;
    return message;
  }

 private:
  google::protobuf::DescriptorPool pool_;
  google::protobuf::DynamicMessageFactory factory_;
};

struct Mutation {
  std::string name;  // such as "install.view.first_round = 0"
  std::string bytes;
};

class Mutations {
 public:
  // Returns the distinct encodings that differ from `valid` in one field. Some lists get `ranks` elements.
  static std::vector<Mutation> of(const DynamicMessage& valid, int ranks) {
    Mutations all(valid, ranks);
    all.add_message("", [](DynamicMessage& root) -> DynamicMessage& { return root; });
    return std::move(all.found_);
  }

 private:
  using Reflection = google::protobuf::Reflection;
  // Finds a part of a message, and creates it if necessary.
  using Locate = std::function<DynamicMessage&(DynamicMessage&)>;
  using Edit = std::function<void(DynamicMessage&, const Reflection&)>;

  // A field, or one element of a repeated field.
  struct Place {
    std::string name;
    Locate parent;
    const FieldDescriptor* field = nullptr;
    int index = 0;
  };

  // The methods of Reflection for fields of one type.
  template <class T>
  struct Accessors {
    T (Reflection::*get)(const DynamicMessage&, const FieldDescriptor*) const;
    T (Reflection::*get_element)(const DynamicMessage&, const FieldDescriptor*, int) const;
    void (Reflection::*set)(DynamicMessage*, const FieldDescriptor*, T) const;
    void (Reflection::*set_element)(DynamicMessage*, const FieldDescriptor*, int, T) const;
    void (Reflection::*add)(DynamicMessage*, const FieldDescriptor*, T) const;
  };

  Mutations(const DynamicMessage& valid, int ranks) : valid_(valid), ranks_(ranks) {
    encodings_.insert(valid.SerializeAsString());
  }

  // Calls `visit` with the Accessors of a field that is not a message.
  template <class Visit>
  static void with_accessors(const FieldDescriptor* field, const Visit& visit) {
#define ACCESSORS(Type, Name)                                                       \
  Accessors<Type> {                                                                 \
    &Reflection::Get##Name, &Reflection::GetRepeated##Name, &Reflection::Set##Name, \
        &Reflection::SetRepeated##Name, &Reflection::Add##Name                      \
  }
    switch (field->cpp_type()) {
      case FieldDescriptor::CPPTYPE_INT32: return visit(ACCESSORS(std::int32_t, Int32));
      case FieldDescriptor::CPPTYPE_INT64: return visit(ACCESSORS(std::int64_t, Int64));
      case FieldDescriptor::CPPTYPE_UINT32: return visit(ACCESSORS(std::uint32_t, UInt32));
      case FieldDescriptor::CPPTYPE_UINT64: return visit(ACCESSORS(std::uint64_t, UInt64));
      case FieldDescriptor::CPPTYPE_ENUM: return visit(ACCESSORS(int, EnumValue));
      case FieldDescriptor::CPPTYPE_FLOAT: return visit(ACCESSORS(float, Float));
      case FieldDescriptor::CPPTYPE_DOUBLE: return visit(ACCESSORS(double, Double));
      case FieldDescriptor::CPPTYPE_BOOL: return visit(ACCESSORS(bool, Bool));
      case FieldDescriptor::CPPTYPE_STRING: return visit(ACCESSORS(std::string, String));
      case FieldDescriptor::CPPTYPE_MESSAGE: return;
    }
#undef ACCESSORS
  }

  // Values that are nearly right pass most checks, and extreme ones overflow sums or exhaust the memory.
  template <class T>
  static std::vector<T> replacements(const T& value) {
    using Limits = std::numeric_limits<T>;
    if constexpr (std::is_same_v<T, bool>) {
      return {!value};
    } else if constexpr (std::is_same_v<T, std::string>) {
      return {"", value.substr(0, value.size() / 2), value + value + "?"};
    } else if constexpr (std::is_floating_point_v<T>) {
      return {0, -1, Limits::min(), Limits::max(), Limits::infinity(), Limits::quiet_NaN()};
    } else {
      const auto offset_by = [&](int offset) {
        return static_cast<T>(static_cast<std::uint64_t>(value) + static_cast<std::uint64_t>(offset));
      };
      const T large = T{1} << (sizeof(T) == 8 ? 44 : 30);
      return {Limits::min(), 0, 1, 16, offset_by(-1), offset_by(1), large, Limits::max()};
    }
  }

  std::unique_ptr<DynamicMessage> copy() const {
    std::unique_ptr<DynamicMessage> message(valid_.New());
    message->CopyFrom(valid_);
    return message;
  }

  void add(const std::string& name, const Locate& locate, const Edit& edit) {
    const auto root = copy();
    DynamicMessage& part = locate(*root);
    edit(part, *part.GetReflection());
    std::string bytes = root->SerializeAsString();
    if (encodings_.insert(bytes).second) found_.push_back({name, std::move(bytes)});
  }

  // Appends a copy of the last element, or a zero to an empty list.
  static void lengthen(DynamicMessage& message, const Reflection& access, const FieldDescriptor* field) {
    const int last = access.FieldSize(message, field) - 1;
    if (field->message_type()) {
      DynamicMessage& added = *access.AddMessage(&message, field);
      if (last >= 0) added.CopyFrom(access.GetRepeatedMessage(message, field, last));
    }
    with_accessors(field, [&]<class T>(Accessors<T> methods) {
      (access.*methods.add)(&message, field,
                            last >= 0 ? (access.*methods.get_element)(message, field, last) : T());
    });
  }

  void add_message(const std::string& prefix, const Locate& locate) {
    const auto root = copy();
    const DynamicMessage& message = locate(*root);
    const Reflection& reflection = *message.GetReflection();
    for (int i = 0; i < message.GetDescriptor()->field_count(); ++i) {
      const FieldDescriptor* const field = message.GetDescriptor()->field(i);
      const Place place{prefix + std::string(field->name()), locate, field};
      // The other alternatives are other kinds of messages, which get their turn when a peer sends them.
      if (field->real_containing_oneof() && !reflection.HasField(message, field)) continue;
      add(place.name + " is missing", locate,
          [&](DynamicMessage& part, const Reflection& access) { access.ClearField(&part, field); });
      if (field->is_repeated())
        add_list(place, reflection.FieldSize(message, field));
      else
        add_value(place);
    }
  }

  void add_list(const Place& list, int size) {
    const FieldDescriptor* const field = list.field;
    add(list.name + " is longer", list.parent,
        [&](DynamicMessage& part, const Reflection& access) { lengthen(part, access, field); });
    if (size > 1) {
      add(list.name + " is shorter", list.parent,
          [&](DynamicMessage& part, const Reflection& access) { access.RemoveLast(&part, field); });
      add(list.name + " is reordered", list.parent, [&](DynamicMessage& part, const Reflection& access) {
        access.SwapElements(&part, field, 0, size - 1);
      });
    }
    if (field->cpp_type() == FieldDescriptor::CPPTYPE_UINT32) {
      for (const int count : {ranks_ - 1, ranks_, ranks_ + 1})
        add(fmt::format("{} is an order of {}", list.name, count), list.parent,
            [&](DynamicMessage& part, const Reflection& access) {
              access.ClearField(&part, field);
              for (int rank = count - 1; rank >= 0; --rank)
                access.AddUInt32(&part, field, static_cast<std::uint32_t>(rank));
            });
    }
    const Locate with_element = [&](DynamicMessage& root) -> DynamicMessage& {
      DynamicMessage& part = list.parent(root);
      if (size == 0) lengthen(part, *part.GetReflection(), field);
      return part;
    };
    const int last = std::max(size - 1, 0);
    add_value({fmt::format("{}[{}]", list.name, last), with_element, field, last});
  }

  void add_value(const Place& place) {
    const FieldDescriptor* const field = place.field;
    if (field->message_type()) {
      add_message(place.name + ".", [&](DynamicMessage& root) -> DynamicMessage& {
        DynamicMessage& part = place.parent(root);
        if (!field->is_repeated()) return *part.GetReflection()->MutableMessage(&part, field);
        return *part.GetReflection()->MutableRepeatedMessage(&part, field, place.index);
      });
    }
    with_accessors(field, [&]<class T>(Accessors<T> methods) {
      const auto root = copy();
      const DynamicMessage& message = place.parent(*root);
      const Reflection& reflection = *message.GetReflection();
      const T honest = field->is_repeated() ? (reflection.*methods.get_element)(message, field, place.index)
                                            : (reflection.*methods.get)(message, field);
      for (const T& value : replacements(honest)) {
        std::string name = place.name + " = ";
        if constexpr (std::is_same_v<T, std::string>)
          name += fmt::format("{} bytes", value.size());
        else
          name += fmt::format("{}", value);
        add(name, place.parent, [&](DynamicMessage& part, const Reflection& access) {
          if (field->is_repeated())
            (access.*methods.set_element)(&part, field, place.index, value);
          else
            (access.*methods.set)(&part, field, value);
        });
      }
    });
  }

  const DynamicMessage& valid_;
  const int ranks_;
  std::set<std::string> encodings_;
  std::vector<Mutation> found_;
};

}  // namespace gossamer::protocol_test
