// Passes each line to the example's `ask`, and prints the result. A tab ends each frame.
#define main example_main
#include "client.cpp"
#undef main

int main(int, char** argv) try {
    Client client(split(argv[1], ','));
    for (std::string line; std::getline(std::cin, line);) {
        for (const auto& frame : client.ask(split(line, '\t'))) std::cout << frame << '\t';
        std::cout << std::endl;
    }
} catch (const std::exception& error) {
    std::cerr << error.what() << '\n';
    return 1;
}
